package workload

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

const (
	accounts       = 5
	initialBalance = 100 // money in each account at the beginning
)

func account(i int) string { return fmt.Sprintf("bank/%d", i) }

type balance struct {
	amount  int
	version secret.Version
}

func balanceOf(ctx context.Context, c *client.Client, i int) (b balance, err error) {
	values, answer, err := c.Get(ctx, account(i), 0)
	if err != nil {
		return b, err
	}
	b.version = answer.Version
	b.amount, err = strconv.Atoi(values["v"])
	return b, err
}

// put returns an operation that replaces the version v of an account.
func put(i, amount int, v secret.Version) types.Operation {
	return types.Operation{
		Op:              "put",
		Path:            account(i),
		Values:          secret.Values{"v": secret.Text(strconv.Itoa(amount))},
		ExpectedVersion: &v,
	}
}

// versions returns the versions that a transaction has made.
func versions(answer types.TransactResponse) string {
	var list []string
	for _, o := range answer.Operations {
		list = append(list, strconv.Itoa(int(o.Version)))
	}
	return strings.Join(list, ",")
}

// firstError returns the first error that is not nil. Errors of clients are not joined, because a
// joined error may have several codes.
func firstError(errs []error) error {
	for _, err := range errs {
		if err != nil {
			return err
		}
	}
	return nil
}

// errBalancesChanged: another process moved money between two reads of all accounts.
var errBalancesChanged = secret.Errorf(secret.CodeConflict, "the accounts did not stand still")

// Bank moves money between secrets. Its transactions expect the versions of both secrets.
//
// A read gets all accounts twice in a row. When no version has changed in between, the result
// belongs to one moment. The Version of a read is the sum of all versions.
func Bank() Workload {
	return Workload{
		Name:    "bank",
		PerPeer: 1,
		Kinds:   []string{"read", "transfer"},
		Final:   "read",
		Check:   []check.Checker{check.Bank(accounts, accounts*initialBalance)},
		Setup: func(ctx context.Context, p *Process) error {
			op := p.do(ctx, history.Op{F: "setup"}, func(ctx context.Context, op *history.Op) error {
				var all []types.Operation
				for i := range accounts {
					all = append(all, put(i, initialBalance, 0))
				}
				answer, err := p.Client.Transact(ctx, all...)
				if secret.CodeOf(err) == secret.CodeConflict {
					return nil // an earlier attempt has succeeded
				}
				op.Index, op.Out = answer.Index, versions(answer)
				return err
			})
			return op.Err()
		},
		New: func(p *Process, _ ClientFactory) (step, final func(context.Context), err error) {
			return func(ctx context.Context) {
				if p.Random.IntN(3) > 0 {
					readAccounts(ctx, p)
					return
				}
				transfer(ctx, p)
			}, func(ctx context.Context) { readAccounts(ctx, p) }, nil
		},
	}
}

// readAccounts reads all accounts until two reads agree.
func readAccounts(ctx context.Context, p *Process) {
	p.do(ctx, history.Op{F: "read"}, func(ctx context.Context, op *history.Op) error {
		// All accounts are read at once. One after the other takes so long on a busy machine that money
		// always moves meanwhile.
		look := func() ([]balance, error) {
			list, errs := make([]balance, accounts), make([]error, accounts)
			var wg sync.WaitGroup
			for i := range accounts {
				wg.Go(func() { list[i], errs[i] = balanceOf(ctx, p.Client, i) })
			}
			wg.Wait()
			return list, firstError(errs)
		}
		for try := 1; ; try++ {
			first, err := look()
			if err != nil {
				return err
			}
			second, err := look()
			switch {
			case err != nil:
				return err
			case slices.Equal(first, second):
				var out []string
				for _, b := range first {
					out = append(out, strconv.Itoa(b.amount))
					op.Version += int(b.version)
				}
				op.Out = strings.Join(out, ",")
				return nil
			case try == 3 && !p.Final:
				return errBalancesChanged
			}
		}
	})
}

// transfer moves money between two random accounts.
func transfer(ctx context.Context, p *Process) {
	from := p.Random.IntN(accounts)
	to := (from + 1 + p.Random.IntN(accounts-1)) % accounts
	p.do(ctx, history.Op{F: "transfer", Key: fmt.Sprintf("%d>%d", from, to)},
		func(ctx context.Context, op *history.Op) error {
			a, err := balanceOf(ctx, p.Client, from)
			if err != nil {
				return err
			}
			b, err := balanceOf(ctx, p.Client, to)
			if err != nil {
				return err
			}
			amount := min(a.amount, 1+p.Random.IntN(20))
			op.In = strconv.Itoa(amount)
			answer, err := p.Client.Transact(ctx, put(from, a.amount-amount, a.version),
				put(to, b.amount+amount, b.version))
			op.Index, op.Out = answer.Index, versions(answer)
			return err
		})
}
