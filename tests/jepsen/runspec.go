package main

import (
	"fmt"
	"strings"
	"time"
)

// RunSpec describes one run: the nemesis, the workloads, the seed and the length.
type RunSpec struct {
	Nemesis   string
	Workloads []string
	Seed      uint64
	Duration  time.Duration
	// OpInterval is the pause of a process between two operations. It limits the size of the histories,
	// and leaves most of the machine to the cluster.
	OpInterval time.Duration
	Voters     int
	Learners   int
	Keepers    int
	// Namespaces gives each process its own network, instead of a proxy in front of each peer.
	Namespaces bool
	// RandomPair means that the nemesis is a random pair. One of the two may then keep the other from
	// having an effect.
	RandomPair bool
	OpTimeout  time.Duration // limit for one operation; 0 selects the usual one
	Defect     string        // defect that was put into the programs; "" for none
}

// Name returns a short name, which is the same for the same kind of run.
func (c RunSpec) Name() string {
	if c.Defect != "" {
		return fmt.Sprintf("%s-%s-%d", c.Defect, c.Nemesis, c.Seed)
	}
	if c.Namespaces {
		return fmt.Sprintf("%s-namespaces-%d", c.Nemesis, c.Seed)
	}
	return fmt.Sprintf("%s-%d", c.Nemesis, c.Seed)
}

// config describes the settings of the run, without the nemesis and the seed.
func (c RunSpec) config() string {
	links := "proxies on loopback"
	if c.Namespaces {
		links = "a network for each process"
	}
	text := fmt.Sprintf("%d voters, %d learners, %d Keepers, %s, attacked for %s, pauses of %s",
		c.Voters, c.Learners, c.Keepers, links, c.Duration, c.OpInterval)
	if c.RandomPair {
		text += ", pairs drawn"
	}
	if len(c.Workloads) > 0 {
		text += ", workloads " + strings.Join(c.Workloads, " ")
	}
	return text
}
