package fsm

import (
	"bytes"
	"encoding/binary"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// recordTree is a copy-on-write B-tree of records by token.
//
// It is safe without locks for these reasons (see btree v1.8.2, btreeg.go):
//
//   - A write changes a node in place only when the node has the isoid of the tree. Otherwise it
//     copies the node first.
//   - Copy gives both trees new ids, so afterwards every shared node is frozen.
//   - Get and Scan load nodes with mut=false and write nothing, neither in nodes nor in the tree.
//   - Copy writes the id of the tree that it copies. So only the goroutine of Apply copies, and
//     only its own tree. The trees of a View are only read.
//   - The *Mut methods are never used.
//
// An item is the record and the first eight bytes of its token. Tokens are keyed hashes, so the
// prefix nearly always decides a comparison, and a look-up reads only the record that it finds. The
// nodes are small and cheap to copy: an entry of many random tokens copies about one leaf for each.
type recordTree[R recordWithLookupToken] struct{ bt *btree.BTreeG[treeItem[R]] }

// recordWithLookupToken is a record that has a token.
type recordWithLookupToken interface {
	comparable
	lookupToken() *LookupToken
}

type treeItem[R recordWithLookupToken] struct {
	tokenPrefix uint64
	// The zero record sorts before all others with its prefix, so it marks where a look-up starts.
	record R
}

// btreeDegree gives nodes of at most 63 items, about 1 KiB. Smaller leaves are cheaper to copy, but then
// an entry of 256 commands copies more of the inner nodes. Of 8, 16 and 32, this was the fastest.
const btreeDegree = 32

func newTree[R recordWithLookupToken]() recordTree[R] {
	return recordTree[R]{btree.NewBTreeGOptions(func(a, b treeItem[R]) bool {
		if a.tokenPrefix != b.tokenPrefix {
			return a.tokenPrefix < b.tokenPrefix
		}
		var none R
		if a.record == none || b.record == none {
			return a.record == none && b.record != none
		}
		return bytes.Compare(a.record.lookupToken()[:], b.record.lookupToken()[:]) < 0
	}, btree.Options{Degree: btreeDegree, NoLocks: true})}
}

func tokenPrefix(t *LookupToken) uint64 { return binary.BigEndian.Uint64(t[:8]) }

// get finds the record of a token. It searches by prefix, because a pivot with the whole token
// would need an allocation.
func (t recordTree[R]) get(k LookupToken) (r R, ok bool) {
	p := tokenPrefix(&k)
	t.bt.Ascend(treeItem[R]{tokenPrefix: p}, func(i treeItem[R]) bool {
		if i.tokenPrefix != p {
			return false
		}
		if *i.record.lookupToken() == k {
			r, ok = i.record, true
		}
		return !ok
	})
	return r, ok
}

func (t recordTree[R]) set(r R) { t.bt.Set(treeItem[R]{tokenPrefix(r.lookupToken()), r}) }

func (t recordTree[R]) delete(r R)                      { t.bt.Delete(treeItem[R]{tokenPrefix(r.lookupToken()), r}) }
func (t recordTree[R]) len() int                        { return t.bt.Len() }
func (t recordTree[R]) copyOnWriteClone() recordTree[R] { return recordTree[R]{t.bt.Copy()} }

func (t recordTree[R]) scan(f func(R) bool) {
	t.bt.Scan(func(i treeItem[R]) bool { return f(i.record) })
}

// last returns the record with the highest token.
func (t recordTree[R]) last() (R, bool) {
	i, ok := t.bt.Max()
	return i.record, ok
}

func newAuditAnchors() *btree.BTreeG[*fsmpb.Anchor] {
	return btree.NewBTreeGOptions(func(a, b *fsmpb.Anchor) bool { return a.Peer < b.Peer },
		btree.Options{Degree: btreeDegree, NoLocks: true})
}
