package raftfsm

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// An envelope is the data of one Raft entry. It holds the commands of many proposals:
//
//	byte     format, now 1
//	uvarint  number of commands, 1..MaxCommandsPerEntry
//	         per command: uvarint length, bytes
//
// No other bytes may follow. Numbers have their shortest form, so each list of commands has exactly
// one encoding.
const envelopeFormat = 1

// MaxCommandsPerEntry is the largest number of commands in an entry.
const MaxCommandsPerEntry = 256

var (
	errUnknownEnvelopeFormat = errors.New("unknown format of log entry in the Raft log")
	errMalformedEnvelope     = errors.New("malformed log entry: its batch of Raft commands cannot be decoded")
)

// EncodeCommands returns the data of an entry with these commands.
func EncodeCommands(commands [][]byte) []byte {
	n := 1 + binary.MaxVarintLen64
	for _, c := range commands {
		n += binary.MaxVarintLen32 + len(c)
	}
	b := make([]byte, 0, n)
	b = append(b, envelopeFormat)
	b = binary.AppendUvarint(b, uint64(len(commands)))
	for _, c := range commands {
		b = binary.AppendUvarint(b, uint64(len(c)))
		b = append(b, c...)
	}
	return b
}

// DecodeCommands returns the commands of an entry, as slices into its data.
func DecodeCommands(b []byte) ([][]byte, error) {
	if len(b) == 0 {
		return nil, fmt.Errorf("%w: empty", errMalformedEnvelope)
	}
	if b[0] != envelopeFormat {
		return nil, fmt.Errorf("%w: %d", errUnknownEnvelopeFormat, b[0])
	}
	b = b[1:]
	count, b, err := readCanonicalUvarint(b)
	if err != nil {
		return nil, err
	}
	if count == 0 || count > MaxCommandsPerEntry {
		return nil, fmt.Errorf("%w: %d commands", errMalformedEnvelope, count)
	}
	commands := make([][]byte, 0, count)
	for range count {
		var n uint64
		if n, b, err = readCanonicalUvarint(b); err != nil {
			return nil, err
		}
		if n > uint64(len(b)) {
			return nil, fmt.Errorf("%w: a command of %d bytes does not fit in the remaining %d",
				errMalformedEnvelope, n, len(b))
		}
		commands = append(commands, b[:n:n])
		b = b[n:]
	}
	if len(b) != 0 {
		return nil, fmt.Errorf("%w: %d trailing bytes", errMalformedEnvelope, len(b))
	}
	return commands, nil
}

func readCanonicalUvarint(b []byte) (uint64, []byte, error) {
	v, n := binary.Uvarint(b)
	if n <= 0 || n > 1 && b[n-1] == 0 {
		return 0, nil, fmt.Errorf("%w: invalid varint", errMalformedEnvelope)
	}
	return v, b[n:], nil
}
