// Package memscan searches the memory of another process for byte strings. Tests use it to check
// which keys a program has erased.
package memscan

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"os"
	"strings"
)

// FragmentSize is the number of bytes that are searched for at once. It is half of a 32-byte key, and the
// size of an AES round key.
const FragmentSize = 16

// Needles are byte strings to search for, in all forms in which Go's cryptography stores a key.
type Needles struct {
	fragments map[uint64][]fragment // parts by their first eight bytes
	// Whether a part begins with these two bytes. Rejects most positions quickly.
	prefixFilter [1 << 16]bool
}

type fragment struct {
	name  string
	bytes [FragmentSize]byte
}

// Add searches for each complete part of b in these forms:
//
//   - unchanged
//   - reversed, like a big number in machine words
//   - with the bytes reversed in each word of 4 or 8 bytes, like numbers read in big-endian order
//   - with the two masks that HMAC applies to keys
func (n *Needles) Add(name string, b []byte) {
	n.AddExactly(name, b)
	n.AddExactly(name+" reversed", swapBytes(b, len(b)))
	n.AddExactly(name+" in words of 4", swapBytes(b, 4))
	n.AddExactly(name+" in words of 8", swapBytes(b, 8))
	n.AddExactly(name+" under the inner mask", xorMask(b, 0x36))
	n.AddExactly(name+" under the outer mask", xorMask(b, 0x5c))
}

// AddExactly searches for each complete part of b, unchanged.
func (n *Needles) AddExactly(name string, b []byte) {
	if n.fragments == nil {
		n.fragments = make(map[uint64][]fragment)
	}
	for i := 0; i+FragmentSize <= len(b); i += FragmentSize {
		key := binary.LittleEndian.Uint64(b[i:])
		n.fragments[key] = append(n.fragments[key], fragment{
			fmt.Sprintf("%s, byte %d on", name, i), [FragmentSize]byte(b[i:]),
		})
		n.prefixFilter[uint16(key)] = true
	}
}

func swapBytes(b []byte, word int) []byte {
	out := make([]byte, len(b))
	for i := range b {
		at := i / word * word
		out[i] = b[min(at+word, len(b))-1-(i-at)]
	}
	return out
}

func xorMask(b []byte, mask byte) []byte {
	out := make([]byte, len(b))
	for i := range b {
		out[i] = b[i] ^ mask
	}
	return out
}

// Hit is a position at which a needle was found.
type Hit struct {
	Needle  string
	Address uint64
	Mapping string // line of the mapping in /proc/<pid>/maps
	Context []byte // some bytes before and after the position
}

// String describes the position, but not the bytes.
func (h Hit) String() string { return fmt.Sprintf("%s at %#x in %s", h.Needle, h.Address, h.Mapping) }

// Find searches all readable memory of the process that is resident or swapped out. searched is the
// number of bytes that it read. It needs the rights of a debugger, which means root for a process
// that is not dumpable.
func Find(pid int, n *Needles) (hits []Hit, searched int64, err error) {
	memory, err := os.Open(fmt.Sprintf("/proc/%d/mem", pid))
	if err != nil {
		return nil, 0, err
	}
	defer memory.Close()
	pages, err := os.Open(fmt.Sprintf("/proc/%d/pagemap", pid))
	if err != nil {
		return nil, 0, err
	}
	defer pages.Close()
	mappings, err := residentMappings(pid)
	if err != nil {
		return nil, 0, err
	}
	for _, m := range mappings {
		err := m.forEachPresentRange(pages, func(from, to uint64) error {
			b := make([]byte, to-from+FragmentSize-1) // includes the first bytes of the next range
			got, err := memory.ReadAt(b, int64(from))
			if err != nil && got == 0 {
				return nil // unmapped in the meantime
			}
			searched += int64(got)
			n.search(b[:got], func(name string, at int) {
				hits = append(hits, Hit{name, from + uint64(at), m.line, b[max(0, at-64):min(got, at+64)]})
			})
			return nil
		})
		if err != nil {
			return nil, 0, err
		}
	}
	return hits, searched, nil
}

func (n *Needles) search(b []byte, found func(name string, at int)) {
	for i := 0; i+FragmentSize <= len(b); i++ {
		if !n.prefixFilter[uint16(b[i])|uint16(b[i+1])<<8] {
			continue
		}
		for _, p := range n.fragments[binary.LittleEndian.Uint64(b[i:])] {
			if p.bytes == [FragmentSize]byte(b[i:]) {
				found(p.name, i)
			}
		}
	}
}

// mapping is a range of addresses.
type mapping struct {
	from, to uint64
	line     string
}

// residentMappings lists the readable mappings that have pages in memory.
func residentMappings(pid int) (list []mapping, err error) {
	f, err := os.Open(fmt.Sprintf("/proc/%d/smaps", pid))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var m mapping
	readable := false
	for s := bufio.NewScanner(f); s.Scan(); err = s.Err() {
		line := s.Text()
		var kept uint64
		if word, rights, _ := strings.Cut(line, " "); strings.Contains(word, "-") {
			if _, err := fmt.Sscanf(word, "%x-%x", &m.from, &m.to); err != nil {
				return nil, fmt.Errorf("memscan: %q: %w", line, err)
			}
			m.line = strings.Join(strings.Fields(line), " ")
			// This excludes vvar and vsyscall.
			readable = strings.HasPrefix(rights, "r") && !strings.Contains(line, "[v")
		} else if _, err := fmt.Sscanf(line, "Rss: %d kB", &kept); err == nil && kept > 0 && readable {
			list = append(list, m)
		}
	}
	return list, err
}

const (
	pageSize     = 4096
	pagesPerRead = 1024 // number of pages that are read at once, and of entries in pagemap
)

// forEachPresentRange calls each for the ranges of m whose pages are in memory or swapped out.
func (m mapping) forEachPresentRange(pages io.ReaderAt, each func(from, to uint64) error) error {
	entries := make([]byte, pagesPerRead*8)
	for at := m.from; at < m.to; {
		count := min((m.to-at)/pageSize, pagesPerRead)
		if _, err := pages.ReadAt(entries[:count*8], int64(at/pageSize*8)); err != nil {
			return fmt.Errorf("memscan: reading about the pages of %s: %w", m.line, err)
		}
		begin := at
		for i := uint64(0); i <= count; i++ {
			page := at + i*pageSize
			if i < count && binary.LittleEndian.Uint64(entries[i*8:])>>62 != 0 {
				continue
			}
			if page > begin {
				if err := each(begin, page); err != nil {
					return err
				}
			}
			begin = page + pageSize
		}
		at += count * pageSize
	}
	return nil
}
