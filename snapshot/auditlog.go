package snapshot

import (
	"context"
	"fmt"
	"io"
	"strings"
)

// PutAuditFile stores a closed file of the audit log of peer h.Peer, with records h.First to h.Last.
// write produces the content. PutAuditFile does not check it, because a damaged file is worth keeping
// too. Errors: as PutSnapshot. ErrFormat also means that the peer's name cannot be part of an
// object's name.
func (a *Archive) PutAuditFile(
	ctx context.Context, h Header, c Cipher, write func(io.Writer) error, afterEncrypt func(context.Context) error,
) (ObjectInfo, error) {
	h.Kind = KindAuditFile
	item, _, err := a.putViaTempFile(ctx, h, c, write, afterEncrypt)
	return item, err
}

// ReadAuditFile passes the content of such a file to read, which must read all of it. The content is
// authentic only after ReadAuditFile has returned nil. Errors: as ReadSnapshot.
func (a *Archive) ReadAuditFile(ctx context.Context, item ObjectInfo, c Cipher, read func(io.Reader) error) error {
	return a.readBody(ctx, item, c, func(_ Header, r io.Reader) error { return read(r) })
}

// ListAuditFiles lists the files of a peer's audit log in one incarnation, in the order of their
// records. It needs only the right to list. ErrFormat means that no archive can have objects of a
// peer with this name.
func (a *Archive) ListAuditFiles(
	ctx context.Context, cluster [16]byte, incarnation uint64, peer string,
) ([]ObjectInfo, error) {
	if !peerNamePattern.MatchString(peer) {
		return nil, fmt.Errorf("%w: the audit log of a peer whose name begins with a dot cannot be archived", ErrFormat)
	}
	return a.list(ctx, strings.Join([]string{
		clusterObjectPrefix(cluster, incarnation) + string(KindAuditFile), peer, "",
	}, "/"), "")
}
