// Package readindex carries the short queries between peers that each read depends on: in which term a
// peer is, and which index a read has to wait for.
//
// A query and its answer have a fixed size. They travel on connections of their own, which carry
// one query at a time. This costs a fraction of a gRPC call.
//
// The package assumes that dial authenticates the peer that it connects to. It guarantees that an
// answer belongs to its query: a connection is used again only when the whole answer has arrived.
package readindex

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"
)

// QueryKind is what a query asks for.
type QueryKind byte

// Kinds of queries.
const (
	QueryTerm      QueryKind = 1 // the term in which the peer is while it answers
	QueryReadIndex QueryKind = 2 // the index that a read has to wait for; only the leader knows it
)

// Query is one query to a peer.
type Query struct {
	Kind QueryKind
	// Id and incarnation of the caller's cluster.
	ClusterID   [16]byte
	Incarnation uint64
	// AppliedIndex is the greatest index of a command that the caller has applied. It tells the leader that
	// the caller lags.
	AppliedIndex uint64
}

// Rejection is the reason why a peer does not answer a query. It implements error.
type Rejection byte

// Refusals.
const (
	NotRejected    Rejection = iota
	NotLeader                // the peer does not lead
	NotReady                 // it does not run Raft, or has not committed an entry of its term
	NoMajority               // no majority of the voters confirmed its term in time
	ForeignCluster           // the caller is of another cluster or incarnation, or is not a member
)

func (r Rejection) Error() string {
	switch r {
	case NotLeader:
		return "the peer is not the leader"
	case NotReady:
		return "the peer is not ready"
	case NoMajority:
		return "no majority of the voters confirmed the leader's term"
	case ForeignCluster:
		return "the other peer does not know this peer as a member of its cluster"
	}
	return fmt.Sprintf("unknown rejection code %d", byte(r))
}

// Response is the answer to a query. When Rejection is set, the rest says nothing.
type Response struct {
	Rejection    Rejection
	ReadIndex    uint64 // for a read to wait for; only in responses to QueryReadIndex
	Term         uint64 // of the peer; this and the rest only in responses to QueryTerm
	AppliedIndex uint64 // greatest index of a command that the peer has applied
	LastIndex    uint64 // index of the newest entry of its log
}

// Sizes on the wire. Numbers are big endian.
//
//	query  kind(1) cluster(16) incarnation(8) applied(8)
//	answer    refusal(1) index(8) term(8) applied(8) last(8)
const (
	querySize    = 1 + 16 + 8 + 8
	responseSize = 1 + 4*8
)

func (q Query) encode() (b [querySize]byte) {
	b[0] = byte(q.Kind)
	copy(b[1:], q.ClusterID[:])
	binary.BigEndian.PutUint64(b[17:], q.Incarnation)
	binary.BigEndian.PutUint64(b[25:], q.AppliedIndex)
	return b
}

func decodeQuery(b [querySize]byte) Query {
	return Query{
		Kind:         QueryKind(b[0]),
		ClusterID:    [16]byte(b[1:17]),
		Incarnation:  binary.BigEndian.Uint64(b[17:]),
		AppliedIndex: binary.BigEndian.Uint64(b[25:]),
	}
}

func (a Response) encode() (b [responseSize]byte) {
	b[0] = byte(a.Rejection)
	for i, v := range [...]uint64{a.ReadIndex, a.Term, a.AppliedIndex, a.LastIndex} {
		binary.BigEndian.PutUint64(b[1+8*i:], v)
	}
	return b
}

func decodeResponse(b [responseSize]byte) Response {
	at := func(i int) uint64 { return binary.BigEndian.Uint64(b[1+8*i:]) }
	return Response{Rejection: Rejection(b[0]), ReadIndex: at(0), Term: at(1), AppliedIndex: at(2), LastIndex: at(3)}
}

// roundTrip sends one query. Deadline zero means none.
func roundTrip(c net.Conn, deadline time.Time, q Query) (Response, error) {
	question, answer := q.encode(), [responseSize]byte{}
	if err := c.SetDeadline(deadline); err != nil {
		return Response{}, err
	}
	if _, err := c.Write(question[:]); err != nil {
		return Response{}, err
	}
	if n, err := io.ReadFull(c, answer[:]); errors.Is(err, os.ErrDeadlineExceeded) {
		return Response{}, &lateResponseError{responseSize - n, err}
	} else if err != nil {
		return Response{}, err
	}
	return decodeResponse(answer), nil
}

// lateResponseError means that the answer to a query did not come in time. The connection can be used again
// when the missing bytes have arrived.
type lateResponseError struct {
	missingBytes int
	error
}

func (e *lateResponseError) Unwrap() error { return e.error }

// writeTimeout ends a connection to a peer that takes no answers.
const writeTimeout = time.Second

// Serve answers the queries on a connection until one of the sides closes it.
func Serve(c net.Conn, handleQuery func(Query) Response) {
	defer c.Close()
	var b [querySize]byte
	for {
		if _, err := io.ReadFull(c, b[:]); err != nil {
			return
		}
		a := handleQuery(decodeQuery(b)).encode()
		_ = c.SetWriteDeadline(time.Now().Add(writeTimeout))
		if _, err := c.Write(a[:]); err != nil {
			return
		}
	}
}
