package node

// Watches returns the number of running watches at this peer.
func (n *Node) Watches() int { return n.api.Watches() }

var Readiness = evaluateReadiness

const ReadyLag = maxReadyLag
