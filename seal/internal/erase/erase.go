// Package erase runs code that works on key bytes so that few copies of them stay in memory.
//
// Go code leaves copies on the heap: an expanded AES key begins with the key itself, an HMAC state
// holds the key under a mask, and a big number is the scalar in machine words. Such a copy stays
// until the memory is used again.
//
// Do calls a function and erases its traces. It zeroes the registers and the stack before it
// returns. The garbage collector zeroes objects that were allocated inside Do when it finds them
// unreachable. Objects made inside Do may be used outside, and are still zeroed in the end.
//
// Do does not cover registers and stacks of code that uses such objects later, nor goroutines that
// were started inside it.
//
// Erasing needs runtime/secret: Go built with GOEXPERIMENT=runtimesecret, as the Makefile does, on
// Linux on amd64 or arm64. Elsewhere Do only calls the function.
package erase

import (
	"runtime"
	"sync/atomic"
)

// gcCyclesUntilZeroed is the number of garbage collections after which newly unreachable objects are
// zeroed. A sync.Pool keeps its objects for two of them.
const gcCyclesUntilZeroed = 3

// pendingGCRequests counts the calls of ScheduleGC that are not handled yet.
var pendingGCRequests atomic.Int64

// ScheduleGC starts a few garbage collections, which zero the unreachable objects that were allocated
// inside Do. It does not wait for them.
func ScheduleGC() {
	if !Enabled || pendingGCRequests.Add(1) > 1 {
		return
	}
	go func() {
		for n := int64(1); n > 0; {
			n = pendingGCRequests.Load()
			for range gcCyclesUntilZeroed {
				runtime.GC()
			}
			n = pendingGCRequests.Add(-n)
		}
	}()
}
