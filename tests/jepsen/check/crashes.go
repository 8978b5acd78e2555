package check

import (
	"bufio"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// crashRegexp matches the messages with which a Go program ends after a fault of its own.
var crashRegexp = regexp.MustCompile(
	`^(panic: |fatal error: |unexpected fault address|SIG(SEGV|BUS|ABRT): |WARNING: DATA RACE)`)

// Crashes searches the logs in a directory for such messages. This is needed because the supervisor
// restarts a process after any kind of end.
func Crashes(dir string) Result {
	r := Result{Checker: "no crashes"}
	files, err := filepath.Glob(filepath.Join(dir, "*.log"))
	if err != nil {
		r.Undecided = err.Error()
	}
	for _, name := range files {
		file, err := os.Open(name)
		if err != nil {
			r.Undecided = err.Error()
			continue
		}
		r.Checked++
		lines := bufio.NewScanner(file)
		lines.Buffer(nil, 1<<20)
		for lines.Scan() {
			if crashRegexp.MatchString(lines.Text()) {
				r.addViolation("%s: %.300s", filepath.Base(name), strings.TrimSpace(lines.Text()))
			}
		}
		if err := lines.Err(); err != nil {
			r.Undecided = err.Error()
		}
		file.Close()
	}
	return r
}
