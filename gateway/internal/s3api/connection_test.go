package s3api

import (
	"errors"
	"io"
	"net"
	"os"
	"testing"
	"testing/synctest"
	"time"
)

func TestAClientMustKeepTheMinimumRate(t *testing.T) {
	for _, c := range []struct {
		name           string
		bytesPerSecond int
		want           error
	}{
		{"a slow client", 2 * minClientBytesPerSecond, nil},
		{"a trickle", minClientBytesPerSecond / 2, os.ErrDeadlineExceeded},
	} {
		for _, isUpload := range []bool{true, false} {
			synctest.Test(t, func(t *testing.T) {
				server, client := net.Pipe()
				conn := newLimitedConn(server)
				conn.beginBody()
				transfer, clientTransfer := conn.Write, client.Read
				if isUpload {
					transfer, clientTransfer = func(p []byte) (int, error) { return io.ReadFull(conn, p) }, client.Write
				}
				var err error
				for i := 0; i < 1000 && err == nil; i++ {
					go func() {
						time.Sleep(time.Second)
						clientTransfer(make([]byte, c.bytesPerSecond))
					}()
					_, err = transfer(make([]byte, c.bytesPerSecond))
				}
				if !errors.Is(err, c.want) {
					t.Errorf("%s (upload: %t): %v", c.name, isUpload, err)
				}
				server.Close()
				time.Sleep(time.Minute) // until the client has ended
			})
		}
	}
}
