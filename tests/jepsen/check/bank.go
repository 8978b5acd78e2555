package check

import (
	"strconv"

	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

// Bank checks accounts between which money is moved. Each account is a secret, which begins with
// version 1. Each read of all accounts must have the same total of money, and must belong to one
// moment.
//
// A transfer adds one version to two accounts. So the sum of all versions shows the number of
// transfers. It must include each transfer that was acknowledged before the read was called. It may
// include only transfers that were called before the read returned. It must not be smaller than in
// a read that had returned before.
func Bank(accounts, total int) Checker {
	return func(ops []history.Op) Result {
		r := Result{Checker: "bank"}
		finals := 0
		var reads []event
		for _, op := range ops {
			if op.F != "read" || op.Outcome != history.OK {
				continue
			}
			r.Checked++
			if op.Final {
				finals++
			}
			r.checkBalances(op, total)
			low, high := accounts, accounts
			for _, t := range ops {
				switch {
				case t.F != "transfer" || t.Outcome == history.Failed:
				case t.Outcome == history.OK && t.Return < op.Call:
					low, high = low+2, high+2
				case t.Call < op.Return:
					high += 2
				}
			}
			if op.Version < low || op.Version > high || (op.Version-accounts)%2 != 0 {
				r.addViolation("%s: the versions of all accounts add up to %d; "+
					"by what was transferred it is %d to %d, in steps of 2", formatOp(op), op.Version, low, high)
			}
			reads = append(reads, event{op, op.Version, false})
		}
		r.checkRealTimeOrder(reads)
		if finals == 0 {
			r.Undecided = "no final read of the accounts succeeded"
		}
		return r
	}
}

func (r *Result) checkBalances(op history.Op, total int) {
	sum := 0
	for _, b := range elements(op.Out) {
		n, err := strconv.Atoi(b)
		if err != nil || n < 0 {
			r.addViolation("%s: a balance of %q", formatOp(op), b)
		}
		sum += n
	}
	if sum != total {
		r.addViolation("%s: %d in all, it must be %d", formatOp(op), sum, total)
	}
}
