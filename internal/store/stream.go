package store

import (
	"context"
	"io"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// streamReauthorizeInterval is the time after which a stream must be authorized again.
const streamReauthorizeInterval = time.Second

// EncryptStream is Encrypt for data of any length. It writes the ciphertext of the written
// data to dst. The ciphertext is complete once Close has returned nil.
//
// The decision is recorded before EncryptStream returns. Because a stream can last long, it is
// authorized again each second, and as soon as this peer sees a change of the policies. So a
// revocation ends it.
func (s *Store) EncryptStream(ctx context.Context, r Request, dst io.Writer) (io.WriteCloser, error) {
	granted, err := s.authorizeCipherStream(ctx, r, "cipher.encrypt")
	if err != nil {
		return nil, err
	}
	w, err := s.cfg.Crypter.EncryptStream(dst)
	return authorizedWriter{granted, w}, err
}

// DecryptStream reverses EncryptStream, on any peer. The reader returns only authentic data.
// The data is complete if the reader ends with io.EOF.
func (s *Store) DecryptStream(ctx context.Context, r Request, src io.Reader) (io.Reader, error) {
	granted, err := s.authorizeCipherStream(ctx, r, "cipher.decrypt")
	if err != nil {
		return nil, err
	}
	reader, err := s.cfg.Crypter.DecryptStream(src)
	return authorizedReader{granted, reader}, err
}

// cipherStreamAuthorization is an authorization that is renewed from time to time. It belongs to one goroutine.
type cipherStreamAuthorization struct {
	store          *Store
	ctx            context.Context
	request        Request
	auditOp        string
	policyRevision uint64 // policy revision that it was decided on
	authorizedAt   time.Time
}

func (s *Store) authorizeCipherStream(ctx context.Context, r Request, op string) (*cipherStreamAuthorization, error) {
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeRead(bounded, r, op, "", secret.SystemCipherPath, secret.Execute, nil)
	if err != nil {
		return nil, err
	}
	return &cipherStreamAuthorization{s, ctx, r, op, p.view.PolicyRevision(), s.cfg.Now()}, nil
}

// reauthorize authorizes the stream again if that is due. Only a denial is recorded again.
func (g *cipherStreamAuthorization) reauthorize() error {
	if err := g.ctx.Err(); err != nil {
		return &secret.Error{Code: secret.CodeUnavailable, Message: "the stream was canceled", Cause: err}
	}
	p, err := g.store.localState()
	if err != nil {
		return err
	}
	if now := g.store.cfg.Now(); p.view.PolicyRevision() != g.policyRevision ||
		now.Sub(g.authorizedAt) >= streamReauthorizeInterval {
		if p, err = g.store.linearizableStateWithTimeout(g.ctx); err != nil {
			return err
		}
		if !p.policies.Decide(g.request.Caller, secret.Execute, secret.SystemCipherPath).Allowed {
			return g.store.auditAndDeny(g.request, g.auditOp, "", p)
		}
		g.policyRevision, g.authorizedAt = p.view.PolicyRevision(), now
	}
	return nil
}

type authorizedWriter struct {
	*cipherStreamAuthorization
	io.WriteCloser
}

func (w authorizedWriter) Write(p []byte) (int, error) {
	if err := w.reauthorize(); err != nil {
		return 0, err
	}
	return w.WriteCloser.Write(p)
}

func (w authorizedWriter) Close() error {
	if err := w.reauthorize(); err != nil {
		return err
	}
	return w.WriteCloser.Close()
}

type authorizedReader struct {
	*cipherStreamAuthorization
	io.Reader
}

// Read checks the authorization after it has read, because it may wait long for the caller's
// data.
func (r authorizedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if ended := r.reauthorize(); ended != nil {
		clear(p[:n])
		return 0, ended
	}
	return n, err
}
