package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/tests/jepsen/forged"
)

// forgeParallelism is how many tries of package forged run in parallel. They spend most of their time
// waiting.
const forgeParallelism = 8

// forge attacks Raft, first with the library's heartbeat handler and then with the product's.
func forge(ctx context.Context, tries int, resume bool, out string) int {
	counts, err := forged.Open(filepath.Join(out, "forged.json"), version.Release, resume)
	if err == nil {
		err = counts.Run(ctx, tries, forgeParallelism)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 3
	}
	fmt.Print(counts.Table())
	if err := counts.Verdict(); err != nil {
		fmt.Println(err)
		return 1
	}
	return 0
}
