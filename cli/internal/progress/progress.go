// Package progress shows a progress bar in the last line of a terminal, while a command makes the user wait.
//
// The bar appears only after FirstDrawDelay. All other output goes through Print, which removes the bar first. So the
// bar never mixes with a result, and it stays away while a prompt waits for an answer.
package progress

import (
	"io"
	"strings"
	"sync"
	"time"

	"github.com/cheggaaa/pb/v3"
)

const (
	// FirstDrawDelay is the time from Start to the first bar.
	FirstDrawDelay = 2 * time.Second

	redrawInterval = 200 * time.Millisecond
	eraseLine      = "\r\x1b[K"

	templateWithoutTotal = `{{string . "label"}} {{cycle . "|" "/" "-" "\\"}} {{etime . "%s" "%s"}}`
	templateWithTotal    = `{{string . "label"}} {{counters . }} {{bar . }} {{percent . "%.0f%%"}} {{etime . ` +
		`"%s" "%s"}}`
)

// Bar is the progress bar of one terminal. It is safe for concurrent use. A nil Bar shows nothing.
type Bar struct {
	terminal io.Writer
	width    func() int

	mu          sync.Mutex      // guards the fields below, and writes to the terminal
	bar         *pb.ProgressBar // nil unless started
	redrawTimer *time.Timer
	isShown     bool
	isMidLine   bool // the last output did not end its line
}

// New returns a bar that is not started. width returns the number of columns.
func New(terminal io.Writer, width func() int) *Bar { return &Bar{terminal: terminal, width: width} }

// Start begins a wait of unknown length, unless the bar is started already.
func (b *Bar) Start(label string) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.start(label)
}

func (b *Bar) start(label string) {
	if b.bar == nil {
		b.bar = pb.New64(0).Set(pb.Static, true).Set("label", label).SetWriter(io.Discard).Start()
		b.redrawTimer = time.AfterFunc(FirstDrawDelay, b.draw)
	}
}

// Set starts or updates the bar: done of total items are finished. A total of 0 is unknown.
func (b *Bar) Set(label string, done, total int64) { b.update(label, done, total, false) }

// Reader returns a reader that counts the bytes of r. total is their number, or negative if it is unknown.
func (b *Bar) Reader(label string, r io.Reader, total int64) io.Reader {
	b.update(label, 0, total, true)
	return &countingReader{r: r, bar: b, label: label, total: total}
}

type countingReader struct {
	r           io.Reader
	bar         *Bar
	label       string
	done, total int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	c.done += int64(n)
	c.bar.update(c.label, c.done, c.total, true)
	return n, err
}

func (b *Bar) update(label string, done, total int64, inBytes bool) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.start(label)
	b.bar.Set("label", label).Set(pb.Bytes, inBytes).SetTotal(total).SetCurrent(done)
}

func (b *Bar) draw() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.bar == nil {
		return
	}
	b.redrawTimer.Reset(redrawInterval)
	if b.isMidLine {
		return
	}
	template := templateWithoutTotal
	if b.bar.Total() > 0 {
		template = templateWithTotal
	}
	width := b.width() - 1 // a full line would wrap on some terminals
	line := b.bar.SetTemplateString(template).SetWidth(width).String()
	_, _ = io.WriteString(b.terminal, eraseLine+pb.StripString(strings.TrimRight(line, " "), width))
	b.isShown = true
}

// Stop removes the bar, until the next Start. Call it before another program gets the terminal.
func (b *Bar) Stop() {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.erase()
	if b.bar != nil {
		b.redrawTimer.Stop()
		b.bar = nil
	}
}

// Print writes text to w, which is the same terminal. The bar comes back below the text, once that has ended its line.
func (b *Bar) Print(w io.Writer, text string) error {
	if b != nil && text != "" {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.erase()
		b.isMidLine = !strings.HasSuffix(text, "\n")
	}
	_, err := io.WriteString(w, text)
	return err
}

// EndPrompt reports that the user has ended the line of a prompt.
func (b *Bar) EndPrompt() {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.isMidLine = false
}

func (b *Bar) erase() {
	if b.isShown {
		_, _ = io.WriteString(b.terminal, eraseLine)
		b.isShown = false
	}
}
