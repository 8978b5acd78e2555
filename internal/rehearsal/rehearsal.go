// Package rehearsal tells the clusters that rehearse a restore from all others.
//
// A rehearsal is a cluster with an incarnation in a reserved range. The incarnation is on the disk of
// every peer, a peer that joins receives it, and a recovery only raises it. So no restart and no
// setting turns a rehearsal into a cluster that writes to the archive.
package rehearsal

// minIncarnation is the lowest incarnation of a rehearsal. A restore or a recovery raises an incarnation by
// about 2^20 at most, so no other cluster reaches it. JSON readers still get exact numbers in this range.
const minIncarnation = 1 << 52

// IsIncarnation reports whether an incarnation is that of a rehearsal.
func IsIncarnation(incarnation uint64) bool { return incarnation >= minIncarnation }

// IncarnationFor returns the incarnation for the rehearsal of a restore that would begin the given one.
func IncarnationFor(incarnation uint64) uint64 { return incarnation | minIncarnation }
