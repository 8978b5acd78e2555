package httpd_test

import (
	"bufio"
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/httpd"
)

// serverVariable makes this test binary a server for BenchmarkEcho. Its value is "plain" or "net/http".
const serverVariable = "HTTPD_BENCHMARK_SERVER"

func TestMain(m *testing.M) {
	if kind := os.Getenv(serverVariable); kind != "" {
		runServer(kind)
		return
	}
	os.Exit(m.Run())
}

// runServer echoes the bodies of requests over mutual TLS until its standard input ends. It writes its
// address, and after each line of its input the number of its allocations.
func runServer(kind string) {
	check := func(err error) {
		if err != nil {
			panic(err)
		}
	}
	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	config, err := selfSigned()
	check(err)
	places := connlimit.Limits{Total: 99, PerIdentity: 99}
	g := connlimit.New(tcp, connlimit.Config{TLS: config, Limits: places, Identify: func(tls.ConnectionState) (string, bool, error) { return "", false, nil }})
	s := quiet(func(w http.ResponseWriter, r *http.Request) {
		body := make([]byte, r.ContentLength)
		io.ReadFull(r.Body, body)
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Content-Length", strconv.Itoa(len(body)))
		w.Write(body)
	})
	s.ReadHeaderTimeout, s.ReadTimeout, s.WriteTimeout, s.IdleTimeout, s.ConnState = time.Minute, time.Minute, time.Minute, time.Minute, g.ConnState
	if kind == "plain" {
		go httpd.New(s, requests, headers).Serve(g)
	} else {
		go s.Serve(g)
	}
	fmt.Println(tcp.Addr())
	var memory runtime.MemStats
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		runtime.ReadMemStats(&memory)
		fmt.Println(memory.Mallocs)
	}
}

func selfSigned() (*tls.Config, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "bench"}, NotAfter: time.Now().Add(time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: key}},
		ClientAuth: tls.RequireAnyClientCert, InsecureSkipVerify: true}, err
}

// BenchmarkEcho compares what a request costs net/http alone, and this package. Servers of both kinds
// take turns in processes of their own. So their processor time does not include the client's. Run it
// with -benchtime 10x or more.
func BenchmarkEcho(b *testing.B) {
	config, err := selfSigned()
	if err != nil {
		b.Fatal(err)
	}
	kinds := []string{"net/http", "plain"}
	var cost, allocations [2][]float64 // of one request
	for b.Loop() {
		for i, kind := range kinds {
			took, allocated := measure(b, kind, config)
			cost[i], allocations[i] = append(cost[i], took), append(allocations[i], allocated)
		}
	}
	median := func(list []float64) float64 { slices.Sort(list); return list[len(list)/2] }
	for i, kind := range kinds {
		b.ReportMetric(median(cost[i]), "µs-cpu/"+kind)
		b.ReportMetric(median(allocations[i]), "allocs/"+kind)
	}
	b.ReportMetric(median(cost[1])/median(cost[0]), "ratio")
}

// measure returns the processor time of a server in microseconds, and its allocations, for one request.
func measure(b *testing.B, kind string, config *tls.Config) (took, allocated float64) {
	const clients, each = 8, 4000
	server := exec.Command(os.Args[0])
	server.Env = append(os.Environ(), serverVariable+"="+kind)
	server.Stderr = os.Stderr
	in, err := server.StdinPipe()
	if err != nil {
		b.Fatal(err)
	}
	out, err := server.StdoutPipe()
	if err != nil {
		b.Fatal(err)
	}
	if err := server.Start(); err != nil {
		b.Fatal(err)
	}
	said := bufio.NewScanner(out)
	said.Scan()
	address := said.Text()
	mallocs := func() float64 {
		fmt.Fprintln(in)
		said.Scan()
		n, err := strconv.ParseFloat(said.Text(), 64)
		if err != nil {
			b.Error(err)
		}
		return n
	}
	before := mallocs()
	var wg sync.WaitGroup
	for range clients {
		wg.Go(func() {
			if err := ask(address, config, each); err != nil {
				b.Error(err)
			}
		})
	}
	wg.Wait()
	allocated = (mallocs() - before) / (clients * each)
	in.Close()
	if err := server.Wait(); err != nil {
		b.Error(err)
	}
	return float64((server.ProcessState.UserTime() + server.ProcessState.SystemTime()).Microseconds()) / (clients * each), allocated
}

// ask sends n requests with bodies of 300 bytes, one after the other.
func ask(address string, config *tls.Config, n int) error {
	conn, err := tls.Dial("tcp", address, config)
	if err != nil {
		return err
	}
	defer conn.Close()
	request := []byte("POST /echo HTTP/1.1\r\nHost: 127.0.0.1:8443\r\nUser-Agent: Go-http-client/1.1\r\nContent-Length: 300\r\n" +
		"Content-Type: application/json\r\nAccept-Encoding: gzip\r\n\r\n" + string(make([]byte, 300)))
	answers := bufio.NewReader(conn)
	for range n {
		if _, err := conn.Write(request); err != nil {
			return err
		}
		for line := []byte(nil); !bytes.Equal(line, []byte("\r\n")); {
			if line, err = answers.ReadSlice('\n'); err != nil {
				return err
			}
		}
		if _, err := answers.Discard(300); err != nil {
			return err
		}
	}
	return nil
}
