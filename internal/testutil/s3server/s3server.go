// Package s3server runs a real S3 server for tests. The server uses a directory, and listens on the
// loopback interface with TLS and its own authority. It is versitygw, built from the module in
// tools/s3. With the build tag minio, it is minio, built from tools/minio.
//
// A Proxy in front of the server injects the faults of real stores. Programs use Run and StartProxy, and
// must close the results. Tests use Start and Server.Proxy, which end with the test.
package s3server

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// Server is a running server with the credentials of one user. Start returns it with root's
// credentials, and User with another user's.
type Server struct {
	Address        string // host:port
	CA             string // file with the certificate of the authority
	Access, Secret string
	Credentials    string // file with Access and Secret, in the format of the SDK
	Data           string // directory with the objects

	stop func() // ends the server; shared by all copies of a Server
}

// buildOnce returns the path of the server's program in Go's build cache. The first call builds it.
var buildOnce = sync.OnceValues(func() (string, error) {
	root, err := exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/spike-ha/spike-ha").Output()
	if err != nil {
		return "", fmt.Errorf("finding the repository: %w", err)
	}
	cmd := exec.Command("go", "tool", "-n", program)
	cmd.Dir = filepath.Join(strings.TrimSpace(string(root)), "tools", module)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("building the S3 server: %w\n%s", err, &said)
	}
	return strings.TrimSpace(string(out)), nil
})

// Build builds the server's program. The first build takes minutes. Run also builds it when needed.
func Build() error {
	_, err := buildOnce()
	return err
}

// Start starts a server that ends with the test.
// env has more settings for the server's program, each as NAME=value.
func Start(t testing.TB, env ...string) *Server {
	t.Helper()
	s, err := run(t.TempDir(), env, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	return s
}

// Run starts a server on the loopback interface, in an empty directory. Its certificate is also
// valid for hosts, for use by proxies.
func Run(dir string, hosts ...net.IP) (*Server, error) { return run(dir, nil, hosts) }

func run(dir string, env []string, hosts []net.IP) (*Server, error) {
	path, err := buildOnce()
	if err != nil {
		return nil, err
	}
	s := &Server{
		CA:     filepath.Join(dir, "ca.pem"),
		Access: "root",
		Secret: "secret-of-root-in-tests",
		Data:   filepath.Join(dir, "data"),
	}
	cert, key := filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	if err := errors.Join(os.Mkdir(s.Data, 0o700), os.Mkdir(filepath.Join(dir, "versions"), 0o700),
		os.Mkdir(filepath.Join(dir, "iam"), 0o700), writeCertificates(s.CA, cert, key, hosts...),
		s.writeCredentials("root")); err != nil {
		return nil, err
	}
	for range 5 { // another process may take the port before the server listens
		if err = s.start(path, dir, cert, key, env); err == nil {
			return s, nil
		}
	}
	return nil, err
}

// Close ends the server. It may be called again.
func (s *Server) Close() { s.stop() }

func (s *Server) start(path, dir, cert, key string, env []string) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	s.Address = l.Addr().String()
	l.Close()
	cmd, err := s.command(path, dir, cert, key)
	if err != nil {
		return err
	}
	transport, err := s.transport()
	if err != nil {
		return err
	}
	spawner := process.NewSpawner() // ends the server with this process, even after a crash
	child := &process.Child{
		Name:    program,
		Binary:  cmd.Path,
		Args:    cmd.Args[1:],
		Env:     append(cmd.Env, env...),
		LogFile: filepath.Join(dir, "log"),
		Spawner: spawner,
	}
	s.stop = sync.OnceFunc(func() {
		_ = child.Kill() // an error means that the server has ended already
		spawner.Close()
	})
	if err := child.Start(); err != nil {
		spawner.Close()
		return err
	}
	client := &http.Client{Transport: transport}
	defer client.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	for {
		r, _ := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+s.Address+"/", nil)
		response, err := client.Do(r)
		if err == nil {
			return response.Body.Close()
		}
		if child.Info().State == process.ExitedUnexpectedly {
			err = fmt.Errorf("the S3 server ended: %s: %s", child.Info().ExitDetail, child.LastLogLine())
		} else if ctx.Err() == nil {
			time.Sleep(20 * time.Millisecond)
			continue
		}
		s.stop()
		return err
	}
}

// transport returns a transport that trusts only the server's authority.
func (s *Server) transport() (*http.Transport, error) {
	authority, err := os.ReadFile(s.CA)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	return &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableCompression: true}, nil
}

// Client returns the SDK's client, for operations that snapshot.Bucket does not have: policies,
// versions, locks.
func (s *Server) Client(t testing.TB) *s3.Client {
	t.Helper()
	transport, err := s.transport()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(transport.CloseIdleConnections)
	return s.newClient(transport)
}

func (s *Server) newClient(transport *http.Transport) *s3.Client {
	return s3.New(s3.Options{
		BaseEndpoint: aws.String("https://" + s.Address),
		Region:       "us-east-1",
		UsePathStyle: true,
		HTTPClient:   &http.Client{Transport: transport},
		Credentials: aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{AccessKeyID: s.Access, SecretAccessKey: s.Secret}, nil
		}),
	})
}

// Bucket creates a bucket and returns its address.
func (s *Server) Bucket(t testing.TB, name string) string {
	t.Helper()
	return s.bucket(t, &s3.CreateBucketInput{Bucket: &name})
}

// MakeBucket creates a bucket and returns its address, for programs.
func (s *Server) MakeBucket(ctx context.Context, name string) (string, error) {
	transport, err := s.transport()
	if err != nil {
		return "", err
	}
	defer transport.CloseIdleConnections()
	_, err = s.newClient(transport).CreateBucket(ctx, &s3.CreateBucketInput{Bucket: &name})
	return s.URL(name), err
}

// LockedBucket creates a bucket in which each object stays for the given number of days. Not even
// its owner can delete it earlier.
func (s *Server) LockedBucket(t testing.TB, name string, days int32) string {
	t.Helper()
	address := s.bucket(t, &s3.CreateBucketInput{Bucket: &name, ObjectLockEnabledForBucket: aws.Bool(true)})
	_, err := s.Client(t).PutObjectLockConfiguration(t.Context(), &s3.PutObjectLockConfigurationInput{
		Bucket: &name,
		ObjectLockConfiguration: &types.ObjectLockConfiguration{
			ObjectLockEnabled: types.ObjectLockEnabledEnabled,
			Rule: &types.ObjectLockRule{
				DefaultRetention: &types.DefaultRetention{Mode: types.ObjectLockRetentionModeCompliance, Days: &days},
			},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	return address
}

func (s *Server) bucket(t testing.TB, in *s3.CreateBucketInput) string {
	t.Helper()
	if _, err := s.Client(t).CreateBucket(t.Context(), in); err != nil {
		t.Fatal(err)
	}
	return s.URL(*in.Bucket)
}

// URL returns the address of a bucket, with the credentials. The environment is not used, so tests
// can run in parallel.
func (s *Server) URL(bucket string) string {
	options := url.Values{
		"endpoint":    {"https://" + s.Address},
		"path-style":  {"true"},
		"ca":          {s.CA},
		"credentials": {s.Credentials},
	}
	return "s3://" + bucket + "?" + options.Encode()
}

// WithCredentials returns the server with other credentials. The server need not know them.
func (s *Server) WithCredentials(t testing.TB, access, secret string) *Server {
	t.Helper()
	as := *s
	as.Access, as.Secret = access, secret
	if err := as.writeCredentials(access); err != nil {
		t.Fatal(err)
	}
	return &as
}

// writeCredentials writes the credentials to their file.
func (s *Server) writeCredentials(name string) error {
	f, err := os.CreateTemp(filepath.Dir(s.CA), "credentials-"+name+"-")
	if err != nil {
		return err
	}
	s.Credentials = f.Name()
	_, err = fmt.Fprintf(f, "[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n", s.Access, s.Secret)
	return errors.Join(err, f.Close())
}

// writeCertificates creates an authority, and a certificate for the loopback interface and for hosts.
func writeCertificates(ca, cert, key string, hosts ...net.IP) error {
	authority, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	root := &x509.Certificate{
		SerialNumber:          big.NewInt(1),
		Subject:               pkix.Name{CommonName: "tests"},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().Add(time.Hour * 24),
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign,
	}
	rootDER, err := x509.CreateCertificate(rand.Reader, root, root, authority.Public(), authority)
	if err != nil {
		return err
	}
	server, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(2),
		Subject:      pkix.Name{CommonName: "s3"},
		NotBefore:    root.NotBefore,
		NotAfter:     root.NotAfter,
		IPAddresses:  append([]net.IP{net.IPv4(127, 0, 0, 1)}, hosts...),
		DNSNames:     []string{"localhost"},
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	leafDER, err := x509.CreateCertificate(rand.Reader, leaf, root, server.Public(), authority)
	if err != nil {
		return err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(server)
	if err != nil {
		return err
	}
	write := func(name, kind string, der []byte) error {
		return os.WriteFile(name, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
	}
	return errors.Join(write(ca, "CERTIFICATE", rootDER), write(cert, "CERTIFICATE", leafDER),
		write(key, "PRIVATE KEY", keyDER))
}
