package cli_test

import (
	"bufio"
	"bytes"
	"io"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// On a terminal, KEY=- asks for the value, and the screen never shows it.
func TestValueIsTypedWithoutEcho(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	long := strings.Repeat("hunter2 ", 300)
	for _, test := range []struct {
		typed  string
		status int
	}{
		{long + "\r", cli.ExitOK},
		{"hunter2\rhunter2\r", cli.ExitLocalError},
		{"hunter2\x03", cli.ExitLocalError},
		{"\r", cli.ExitLocalError},
	} {
		screen, terminal := openTerminal(t)
		status := make(chan int, 1)
		go func() {
			defer terminal.Close()
			args := append(superuserFlags(c), "secret", "put", "typed", "password=-")
			status <- cli.Main(t.Context(), args, terminal, terminal, terminal)
		}()
		shown := bufio.NewReader(screen)
		if question, err := shown.ReadString(':'); question != "Value of password (hidden):" {
			t.Fatalf("the question is %q, %v", question, err)
		}
		if _, err := io.WriteString(screen, test.typed); err != nil {
			t.Fatal(err)
		}
		rest, _ := io.ReadAll(shown) // ends with an error when the terminal is closed
		if got := <-status; got != test.status || bytes.Contains(rest, []byte("hunter2")) {
			t.Errorf("%.20q: exit status %d, and the screen shows %q", test.typed, got, rest)
		}
	}
	var stored bytes.Buffer
	cli.Main(t.Context(), append(superuserFlags(c), "secret", "get", "typed", "password"), nil, &stored, &stored)
	if stored.String() != long {
		t.Errorf("the value is %q", &stored)
	}
}
