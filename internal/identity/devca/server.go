package devca

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// maxSocketPathBytes is the longest path that fits sockaddr_un on every system. The field has 104
// bytes on some systems (108 on Linux), and ends with a zero byte.
const maxSocketPathBytes = 103

// socketServer serves the identities of one process on one socket. That is one identity, unless SetRegistrationEntries
// was called.
type socketServer struct {
	workload.UnimplementedSpiffeWorkloadAPIServer
	authority     *Authority
	id            spiffeid.ID
	url           string
	grpcServer    *grpc.Server
	stopRequested chan struct{} // closed to stop the worker
	serveDone     chan struct{} // closed when the listener is closed and its socket is gone
	stopOnce      sync.Once
	renewMu       sync.Mutex

	mu           sync.Mutex
	servedIDs    []spiffeid.ID              // guarded by mu
	svidResponse *workload.X509SVIDResponse // guarded by mu, replaced as a whole
	svidExpiry   time.Time                  // guarded by mu
	svidRenewed  chan struct{}              // guarded by mu; closed when svid is replaced
}

func startSocketServer(a *Authority, id spiffeid.ID, signer *ca, roots []*x509.Certificate) (*socketServer, error) {
	path := filepath.Join(a.socketDir, socketName(id))
	if len(path) > maxSocketPathBytes {
		return nil, fmt.Errorf(
			"devca: the socket path %s has %d bytes and the system allows %d: choose a shorter directory",
			path, len(path), maxSocketPathBytes)
	}
	w := &socketServer{
		authority:     a,
		id:            id,
		servedIDs:     []spiffeid.ID{id},
		url:           "unix://" + path,
		stopRequested: make(chan struct{}),
		serveDone:     make(chan struct{}),
		svidRenewed:   make(chan struct{}),
	}
	if err := w.renewWithSigner(signer, roots); err != nil {
		return nil, err
	}
	l, err := listen(path)
	if err != nil {
		return nil, err
	}
	w.grpcServer = grpc.NewServer()
	workload.RegisterSpiffeWorkloadAPIServer(w.grpcServer, w)
	go func() {
		defer close(w.serveDone)
		_ = w.grpcServer.Serve(l) // returns after stop
	}()
	go w.runRotation()
	return w, nil
}

// socketName returns a short, readable and unique name: the last segment of the path, and a
// hash of the whole path.
func socketName(id spiffeid.ID) string {
	sum := sha256.Sum256([]byte(id.Path()))
	last := id.Path()[strings.LastIndexByte(id.Path(), '/')+1:]
	if len(last) > 16 {
		last = last[:16]
	}
	return last + "-" + hex.EncodeToString(sum[:4]) + ".sock"
}

// listen opens the socket. It replaces the stale socket of an authority that died, but refuses
// the socket of a running one.
func listen(path string) (net.Listener, error) {
	if c, err := net.DialTimeout("unix", path, time.Second); err == nil {
		c.Close()
		return nil, fmt.Errorf("devca: another authority already serves %s: stop it or choose another directory", path)
	}
	if info, err := os.Lstat(path); err == nil {
		if info.Mode()&os.ModeSocket == 0 {
			return nil, fmt.Errorf("devca: %s already exists and is not a socket", path)
		}
		if err := os.Remove(path); err != nil {
			return nil, fmt.Errorf("devca: cannot replace a stale socket: %w", err)
		}
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		if errors.Is(err, syscall.EINVAL) {
			return nil, fmt.Errorf("devca: the system refuses the socket path %s: choose a shorter directory: %w",
				path, err)
		}
		return nil, fmt.Errorf("devca: %w", err)
	}
	// The directory has mode 0700, so no other user can connect before the Chmod.
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(fmt.Errorf("devca: %w", err), l.Close())
	}
	return l, nil
}

func (w *socketServer) stop() {
	w.stopOnce.Do(func() {
		close(w.stopRequested)
		w.grpcServer.Stop() // closes the listener, which removes the socket
		<-w.serveDone       // if Serve had not begun yet, it closes the listener itself
	})
}

func (w *socketServer) isStopped() bool {
	select {
	case <-w.stopRequested:
		return true
	default:
		return false
	}
}

// renewSVIDs issues new SVIDs and sends them on every stream.
func (w *socketServer) renewSVIDs() error {
	w.renewMu.Lock() // otherwise the SVID of an older signer could replace that of a newer one
	defer w.renewMu.Unlock()
	return w.renewWithSigner(w.authority.signer())
}

func (w *socketServer) renewWithSigner(signer *ca, roots []*x509.Certificate) error {
	var bundle []byte
	for _, c := range roots {
		bundle = append(bundle, c.Raw...)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	now := time.Now()
	resp, expiry := &workload.X509SVIDResponse{}, now.Add(w.authority.svidTTL)
	for _, id := range w.servedIDs {
		svid, err := signer.issueSVID(id, now, w.authority.svidTTL)
		if err != nil {
			return err
		}
		key, err := x509.MarshalPKCS8PrivateKey(svid.PrivateKey)
		if err != nil {
			return fmt.Errorf("devca: %w", err)
		}
		expiry = svid.Certificates[0].NotAfter
		resp.Svids = append(resp.Svids, &workload.X509SVID{
			SpiffeId:    id.String(),
			X509Svid:    svid.Certificates[0].Raw,
			X509SvidKey: key,
			Bundle:      bundle,
		})
	}
	w.svidResponse, w.svidExpiry = resp, expiry
	close(w.svidRenewed)
	w.svidRenewed = make(chan struct{})
	return nil
}

func (w *socketServer) currentSVID() (*workload.X509SVIDResponse, time.Time, <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.svidResponse, w.svidExpiry, w.svidRenewed
}

// runRotation replaces the SVID each time half of its remaining life has passed. A call of renew
// restarts the wait.
func (w *socketServer) runRotation() {
	for {
		_, expiry, renewed := w.currentSVID()
		t := time.NewTimer(max(time.Until(expiry)/2, 100*time.Millisecond))
		select {
		case <-w.stopRequested:
			t.Stop()
			return
		case <-renewed:
		case <-t.C:
			if err := w.renewSVIDs(); err != nil {
				w.authority.log.Error("the development CA cannot renew an SVID",
					"spiffe_id", w.id.String(), "error", err)
			}
		}
		t.Stop()
	}
}

// FetchX509SVID streams the current SVID and each later one.
func (w *socketServer) FetchX509SVID(
	_ *workload.X509SVIDRequest, s grpc.ServerStreamingServer[workload.X509SVIDResponse],
) error {
	return w.streamUpdates(s.Context(), s.Send)
}

// FetchX509Bundles streams the current trust bundle and each later one.
func (w *socketServer) FetchX509Bundles(
	_ *workload.X509BundlesRequest, s grpc.ServerStreamingServer[workload.X509BundlesResponse],
) error {
	return w.streamUpdates(s.Context(), func(svid *workload.X509SVIDResponse) error {
		return s.Send(&workload.X509BundlesResponse{
			Bundles: map[string][]byte{w.id.TrustDomain().IDString(): svid.GetSvids()[0].GetBundle()},
		})
	})
}

// streamUpdates calls send with the current response, and again each time that it is replaced.
func (w *socketServer) streamUpdates(ctx context.Context, send func(*workload.X509SVIDResponse) error) error {
	if err := checkSecurityHeader(ctx); err != nil {
		return err
	}
	for {
		svid, _, renewed := w.currentSVID()
		if len(svid.GetSvids()) == 0 {
			return status.Error(codes.PermissionDenied, "no identity issued")
		}
		if err := send(svid); err != nil {
			return err
		}
		select {
		case <-renewed:
		case <-w.stopRequested:
			return status.Error(codes.Unavailable, "the development authority is shutting down")
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// checkSecurityHeader demands the security header of the SPIFFE Workload Endpoint specification,
// section 6. The header protects the keys from browsers and other tricked clients that cannot
// set metadata.
func checkSecurityHeader(ctx context.Context) error {
	md, _ := metadata.FromIncomingContext(ctx)
	if v := md.Get("workload.spiffe.io"); len(v) != 1 || v[0] != "true" {
		return status.Error(codes.InvalidArgument, "the security header workload.spiffe.io is missing")
	}
	return nil
}
