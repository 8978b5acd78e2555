package node

// Watches returns the number of running watches at this peer.
func (n *Node) Watches() int { return n.apiServer.WatchCount() }

var Readiness = evaluateReadiness

const ReadyLag = maxUnappliedEntriesWhenReady
