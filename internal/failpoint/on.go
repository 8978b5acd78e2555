//go:build failpoints

package failpoint

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
)

// Enabled reports whether this build has failpoints.
const Enabled = true

// EnvVar is the environment variable that names the steps at which to die.
const EnvVar = "SPIKE_FAILPOINT"

var armedFailpoints = struct {
	sync.Mutex // guards left
	left       map[Name]int
	file       string     // path of the file that names a step, or ""
	die        func(Name) // tests of this package replace die and freeze
	freeze     func(Name)
}{
	left:   parseHitCounts(os.Getenv(EnvVar)),
	file:   parseFileName(os.Getenv(EnvVar)),
	die:    killProcess,
	freeze: freezeProcess,
}

// Hit kills the process when SPIKE_FAILPOINT names the step, and the step was reached as often as
// requested. When the file names the step, Hit kills or freezes the process.
func Hit(name Name) {
	armedFailpoints.Lock()
	n, ok := armedFailpoints.left[name]
	if ok {
		armedFailpoints.left[name] = n - 1
	}
	if armedFailpoints.file != "" {
		// The file is removed first, so that the process survives after a restart.
		if text, err := os.ReadFile(armedFailpoints.file); err == nil {
			step, frozen := strings.CutPrefix(strings.TrimSpace(string(text)), FreezePrefix)
			if step == string(name) && os.Remove(armedFailpoints.file) == nil {
				if frozen {
					armedFailpoints.Unlock()
					armedFailpoints.freeze(name)
					return
				}
				n, ok = 1, true
			}
		}
	}
	armedFailpoints.Unlock()
	if ok && n == 1 {
		armedFailpoints.die(name)
	}
}

// parseFileName returns FILE from @FILE, or "".
func parseFileName(text string) string {
	file, _ := strings.CutPrefix(text, "@")
	if file == text {
		return ""
	}
	return file
}

// killProcess ends the process as a crash does, by a signal that cannot be handled.
func killProcess(name Name) {
	fmt.Fprintf(os.Stderr, "failpoint: killed at %s\n", name)
	_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	select {} // waits for the signal
}

// freezeProcess stops the process as an outside SIGSTOP does. After SIGCONT, it returns.
func freezeProcess(name Name) {
	fmt.Fprintf(os.Stderr, "failpoint: frozen at %s\n", name)
	_ = syscall.Kill(os.Getpid(), syscall.SIGSTOP)
}

// parseHitCounts reads the variable. It panics when a step is unknown. Otherwise the test would believe that
// the program survived the step.
func parseHitCounts(text string) map[Name]int {
	left := map[Name]int{}
	if text == "" || parseFileName(text) != "" {
		return left
	}
	for word := range strings.SplitSeq(text, ",") {
		name, count, counted := strings.Cut(word, "@")
		n := 1
		if counted {
			var err error
			if n, err = strconv.Atoi(count); err != nil || n < 1 {
				panic(fmt.Sprintf("%s: %q: the count must be at least 1", EnvVar, word))
			}
		}
		if !slices.Contains(All, Name(name)) {
			panic(fmt.Sprintf("%s: there is no step %q", EnvVar, name))
		}
		left[Name(name)] = n
	}
	return left
}
