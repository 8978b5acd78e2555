package mux

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"
)

// A Raft connection begins with a hello from the dialing side. The other side answers with one
// byte. The hello has:
//
//	4 bytes   "SPKR"
//	byte      version, now 1
//	16 bytes  cluster id
//	uint64    incarnation, big endian
//	byte, n   id of the sender; must be the id in its certificate
//	byte, n   id of the peer that the sender wants to reach
const helloVersion = 1

var helloMagic = []byte("SPKR")

const (
	helloOK byte = iota
	helloForeignCluster
	helloWrongSender
	helloWrongRecipient
	helloNotReady
	helloMalformed
)

var errMalformedHello = errors.New("malformed Raft handshake")

type helloMessage struct {
	clusterID            [16]byte
	incarnation          uint64
	fromPeerID, toPeerID string
}

func (h helloMessage) encode() []byte {
	b := append([]byte(nil), helloMagic...)
	b = append(b, helloVersion)
	b = append(b, h.clusterID[:]...)
	b = binary.BigEndian.AppendUint64(b, h.incarnation)
	b = append(append(b, byte(len(h.fromPeerID))), h.fromPeerID...)
	return append(append(b, byte(len(h.toPeerID))), h.toPeerID...)
}

func readHello(r io.Reader) (h helloMessage, err error) {
	var head [4 + 1 + 16 + 8]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return h, err
	}
	if !bytes.Equal(head[:4], helloMagic) || head[4] != helloVersion {
		return h, errMalformedHello
	}
	copy(h.clusterID[:], head[5:])
	h.incarnation = binary.BigEndian.Uint64(head[21:])
	id := func() string {
		var n [1]byte
		if err == nil {
			_, err = io.ReadFull(r, n[:])
		}
		if err == nil && (n[0] == 0 || n[0] > MaxPeerIDLen) {
			err = errMalformedHello
		}
		if err != nil {
			return ""
		}
		b := make([]byte, n[0])
		_, err = io.ReadFull(r, b)
		return string(b)
	}
	h.fromPeerID = id()
	h.toPeerID = id()
	return h, err
}

// acceptHello reads the hello on an accepted connection, and answers it.
func (p *Mux) acceptHello(c *Conn) error {
	h, err := readHello(c)
	if err != nil {
		_, _ = c.Write([]byte{helloMalformed})
		return err
	}
	id, inc, ok := p.directory.Identity()
	code, why := helloOK, error(nil)
	switch {
	case h.fromPeerID != c.peerID:
		code, why = helloWrongSender,
			fmt.Errorf("%w: the remote peer's handshake claims the id %q, which differs from its certificate",
				ErrWrongPeer, h.fromPeerID)
	case h.toPeerID != p.ID:
		code, why = helloWrongRecipient, fmt.Errorf(
			"%w: the remote peer's handshake is addressed to %q, not to this peer",
			ErrWrongPeer, h.toPeerID)
	case !ok || !p.directory.IsRaftRunning():
		code, why = helloNotReady, ErrNotReady
	case h.clusterID != id || h.incarnation != inc:
		code, why = helloForeignCluster, fmt.Errorf(
			"%w: the remote peer belongs to cluster %x incarnation %d, this peer to %x incarnation %d",
			ErrForeignData, h.clusterID, h.incarnation, id, inc)
	}
	if _, err := c.Write([]byte{code}); err != nil {
		return err
	}
	return why
}

// sendHello sends the hello on a connection that this peer dialed.
func (p *Mux) sendHello(c *Conn) error {
	cluster, inc, _ := p.directory.Identity()
	_ = c.SetDeadline(time.Now().Add(p.DialTimeout))
	if _, err := c.Write(helloMessage{cluster, inc, p.ID, c.peerID}.encode()); err != nil {
		return err
	}
	var code [1]byte
	if _, err := io.ReadFull(c, code[:]); err != nil {
		return err
	}
	c.mu.Lock()
	c.isBetweenRequests = false
	c.mu.Unlock()
	_ = c.SetDeadline(time.Time{})
	switch code[0] {
	case helloOK:
		return nil
	case helloForeignCluster:
		return fmt.Errorf("%w: the remote peer belongs to another cluster or incarnation", ErrForeignData)
	case helloWrongSender, helloWrongRecipient:
		return ErrWrongPeer
	case helloNotReady:
		return ErrNotReady
	default:
		return errMalformedHello
	}
}
