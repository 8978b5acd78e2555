package storage

import (
	"encoding/binary"
	"fmt"
	"io"
)

// A snapshot begins with this head. The state of the state machine follows.
//
//	8 bytes  magic "SPIKESNP"
//	uint32   format, big endian, now 1
//	uint64   index of the last command applied
//	uint64   its term
//
// Raft's own index of a snapshot may be the index of a barrier, which never reaches the state
// machine. A peer takes its applied index from the head instead, so that it is that of a command.
const (
	snapshotHeaderMagic  = "SPIKESNP"
	snapshotHeaderFormat = 1
	snapshotHeaderSize   = 8 + 4 + 8 + 8
)

// EncodeSnapshotHeader returns the head of a snapshot whose last command has this index and term.
func EncodeSnapshotHeader(index, term uint64) []byte {
	b := append(make([]byte, 0, snapshotHeaderSize), snapshotHeaderMagic...)
	b = binary.BigEndian.AppendUint32(b, snapshotHeaderFormat)
	b = binary.BigEndian.AppendUint64(b, index)
	return binary.BigEndian.AppendUint64(b, term)
}

// ReadSnapshotHeader reads a head that EncodeSnapshotHeader has written.
func ReadSnapshotHeader(r io.Reader) (index, term uint64, err error) {
	var h [snapshotHeaderSize]byte
	_, err = io.ReadFull(r, h[:])
	if IsFileReadError(err) {
		return 0, 0, err
	}
	if err != nil || string(h[:8]) != snapshotHeaderMagic {
		return 0, 0, fmt.Errorf("%w: not a SPIKE HA snapshot", ErrCorruptSnapshot)
	}
	switch f := binary.BigEndian.Uint32(h[8:]); {
	case f > snapshotHeaderFormat:
		return 0, 0, fmt.Errorf("%w (the snapshot header has the unsupported format %d)", ErrNewerFormat, f)
	case f != snapshotHeaderFormat:
		return 0, 0, fmt.Errorf("%w: format %d", ErrCorruptSnapshot, f)
	}
	return binary.BigEndian.Uint64(h[12:]), binary.BigEndian.Uint64(h[20:]), nil
}
