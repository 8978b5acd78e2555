// Package readindex carries the short questions between peers that each read depends on: in which term a
// peer is, and which index a read has to wait for.
//
// A question and its answer have a fixed size. They travel on connections of their own, which carry
// one question at a time. This costs a fraction of a gRPC call.
//
// The package assumes that dial authenticates the peer that it connects to. It guarantees that an
// answer belongs to its question: a connection is used again only when the whole answer has arrived.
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

// Kind is what a question asks for.
type Kind byte

// Kinds of questions.
const (
	Term  Kind = 1 // the term in which the peer is while it answers
	Index Kind = 2 // the index that a read has to wait for; only the leader knows it
)

// Question is one question to a peer.
type Question struct {
	Kind Kind
	// Id and incarnation of the asker's cluster.
	Cluster     [16]byte
	Incarnation uint64
	// Applied is the greatest index of a command that the asker has applied. It tells the leader that
	// the asker lags.
	Applied uint64
}

// Refusal is the reason why a peer does not answer a question. It implements error.
type Refusal byte

// Refusals.
const (
	None       Refusal = iota
	NotLeader          // the peer does not lead
	NotReady           // it does not run Raft, or has not committed an entry of its term
	NoMajority         // no majority of the voters confirmed its term in time
	Foreign            // the asker is of another cluster or incarnation, or is not a member
)

func (r Refusal) Error() string {
	switch r {
	case NotLeader:
		return "it does not lead"
	case NotReady:
		return "it is not ready"
	case NoMajority:
		return "no majority of the voters confirmed its term"
	case Foreign:
		return "it does not know this peer as a member of its cluster"
	}
	return fmt.Sprintf("refusal %d", byte(r))
}

// Answer is the answer to a question. When Refusal is set, the rest says nothing.
type Answer struct {
	Refusal Refusal
	Index   uint64 // for a read to wait for; only in answers to Index
	Term    uint64 // of the peer; this and the rest only in answers to Term
	Applied uint64 // greatest index of a command that the peer has applied
	Last    uint64 // index of the newest entry of its log
}

// Sizes on the wire. Numbers are big endian.
//
//	question  kind(1) cluster(16) incarnation(8) applied(8)
//	answer    refusal(1) index(8) term(8) applied(8) last(8)
const (
	questionSize = 1 + 16 + 8 + 8
	answerSize   = 1 + 4*8
)

func (q Question) encode() (b [questionSize]byte) {
	b[0] = byte(q.Kind)
	copy(b[1:], q.Cluster[:])
	binary.BigEndian.PutUint64(b[17:], q.Incarnation)
	binary.BigEndian.PutUint64(b[25:], q.Applied)
	return b
}

func decodeQuestion(b [questionSize]byte) Question {
	return Question{Kind: Kind(b[0]), Cluster: [16]byte(b[1:17]), Incarnation: binary.BigEndian.Uint64(b[17:]), Applied: binary.BigEndian.Uint64(b[25:])}
}

func (a Answer) encode() (b [answerSize]byte) {
	b[0] = byte(a.Refusal)
	for i, v := range [...]uint64{a.Index, a.Term, a.Applied, a.Last} {
		binary.BigEndian.PutUint64(b[1+8*i:], v)
	}
	return b
}

func decodeAnswer(b [answerSize]byte) Answer {
	at := func(i int) uint64 { return binary.BigEndian.Uint64(b[1+8*i:]) }
	return Answer{Refusal: Refusal(b[0]), Index: at(0), Term: at(1), Applied: at(2), Last: at(3)}
}

// exchange asks one question. Deadline zero means none.
func exchange(c net.Conn, deadline time.Time, q Question) (Answer, error) {
	question, answer := q.encode(), [answerSize]byte{}
	if err := c.SetDeadline(deadline); err != nil {
		return Answer{}, err
	}
	if _, err := c.Write(question[:]); err != nil {
		return Answer{}, err
	}
	if n, err := io.ReadFull(c, answer[:]); errors.Is(err, os.ErrDeadlineExceeded) {
		return Answer{}, &lateError{answerSize - n, err}
	} else if err != nil {
		return Answer{}, err
	}
	return decodeAnswer(answer), nil
}

// lateError means that the answer to a question did not come in time. The connection can be used again
// when the missing bytes have arrived.
type lateError struct {
	missing int
	error
}

func (e *lateError) Unwrap() error { return e.error }

// writeTimeout ends a connection to a peer that takes no answers.
const writeTimeout = time.Second

// Serve answers the questions on a connection until one of the sides closes it.
func Serve(c net.Conn, answer func(Question) Answer) {
	defer c.Close()
	var b [questionSize]byte
	for {
		if _, err := io.ReadFull(c, b[:]); err != nil {
			return
		}
		a := answer(decodeQuestion(b)).encode()
		_ = c.SetWriteDeadline(time.Now().Add(writeTimeout))
		if _, err := c.Write(a[:]); err != nil {
			return
		}
	}
}
