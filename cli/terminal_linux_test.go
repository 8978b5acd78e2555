package cli_test

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// openTerminal returns a terminal, and the screen that shows what is written to it.
func openTerminal(t *testing.T) (screen, terminal *os.File) {
	t.Helper()
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skipf("SKIPPED: there are no terminals here: %v", err)
	}
	t.Cleanup(func() { screen.Close() })
	number, err := unix.IoctlGetInt(int(screen.Fd()), unix.TIOCGPTN)
	if err == nil {
		err = unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0)
	}
	if err != nil {
		t.Fatal(err)
	}
	terminal, err = os.OpenFile(fmt.Sprintf("/dev/pts/%d", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { terminal.Close() })
	return screen, terminal
}

// On a terminal, what others wrote cannot move the cursor or change the title.
func TestTerminalGetsNoControlCharacters(t *testing.T) {
	t.Parallel()
	screen, terminal := openTerminal(t)
	cli.Main(t.Context(), []string{"secret\x1b]0;title\a"}, strings.NewReader(""), terminal, terminal)
	shown := make([]byte, 4096)
	n, err := screen.Read(shown)
	if err != nil {
		t.Fatal(err)
	}
	if shown = shown[:n]; bytes.ContainsRune(shown, 0x1b) || !bytes.Contains(shown, []byte(`\x1b]0;title`)) {
		t.Errorf("the terminal got %q", shown)
	}
}

// A watch that does not fit the terminal advises a command that shows the rest there.
func TestLongHintOnASmallTerminal(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	// show runs a command on a terminal of five lines, and returns the first line with words.
	show := func(words string, args ...string) string {
		screen, terminal := openTerminal(t)
		size := &unix.Winsize{Row: 5, Col: 80}
		if err := unix.IoctlSetWinsize(int(terminal.Fd()), unix.TIOCSWINSZ, size); err != nil {
			t.Fatal(err)
		}
		ctx, interrupt := context.WithTimeout(t.Context(), nodetest.Timeout)
		args = append(superuserFlags(c), args...)
		go func() {
			defer terminal.Close()
			cli.Main(ctx, args, strings.NewReader(""), terminal, terminal)
		}()
		defer io.Copy(io.Discard, screen) // waits for the end of the command
		defer interrupt()
		for lines := bufio.NewScanner(screen); lines.Scan(); {
			if strings.Contains(lines.Text(), words) {
				return lines.Text()
			}
		}
		t.Fatalf("spikectl %v does not show %q", args, words)
		return ""
	}
	hint := show("lines more", "status", "--watch")
	show("keeper-3", argsFromHint(t, hint)...)
}
