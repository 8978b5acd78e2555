package progress_test

import (
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/cli/internal/progress"
)

// screen keeps what a terminal of 40 columns shows.
type screen struct {
	mu   sync.Mutex
	text string
}

func (s *screen) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	rest, isErased := strings.CutPrefix(string(p), "\r\x1b[K")
	if isErased {
		s.text = s.text[:strings.LastIndexByte(s.text, '\n')+1]
	}
	s.text += rest
	return len(p), nil
}

// after returns the screen when d has passed on the fake clock.
func (s *screen) after(d time.Duration) string {
	time.Sleep(d)
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text
}

func newBar() (*progress.Bar, *screen) {
	s := &screen{}
	return progress.New(s, func() int { return 40 }), s
}

func TestBarAppearsLateAndLeavesNoTrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bar, s := newBar()
		bar.Start("waiting")
		if got := s.after(progress.FirstDrawDelay - 1); got != "" {
			t.Errorf("before the delay: %q", got)
		}
		if got := s.after(time.Second); !strings.HasPrefix(got, "waiting ") {
			t.Errorf("after the delay: %q", got)
		}
		bar.Print(s, "a note\n")
		io.CopyN(io.Discard, bar.Reader("saving", strings.NewReader(strings.Repeat("x", 100)), 100), 50)
		if got := s.after(time.Second); !strings.HasPrefix(got, "a note\nsaving ") || !strings.Contains(got, "50%") {
			t.Errorf("with a total: %q", got)
		}
		bar.Set(strings.Repeat("long ", 20), 0, 0)
		if got := s.after(time.Second); len(got) >= len("a note\n")+40 {
			t.Errorf("wider than the terminal: %q", got)
		}
		bar.Stop()
		if got := s.after(time.Minute); got != "a note\n" {
			t.Errorf("after Stop: %q", got)
		}
	})
}

func TestBarDoesNotOverwriteAPrompt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		bar, s := newBar()
		defer bar.Stop()
		bar.Start("waiting")
		s.after(time.Minute)
		bar.Print(s, "Sure? ")
		if got := s.after(time.Minute); got != "Sure? " {
			t.Errorf("during the prompt: %q", got)
		}
		io.WriteString(s, "yes\n") // the echo
		bar.EndPrompt()
		if got := s.after(time.Second); !strings.HasPrefix(got, "Sure? yes\nwaiting ") {
			t.Errorf("after the prompt: %q", got)
		}
	})
}
