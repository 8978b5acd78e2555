package api

import (
	"io"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/spike-ha/spike-ha/secret"
)

// A body that breaks off counts neither as complete nor as empty, even if its first part is valid.
func TestBodyThatBreaksOffIsRefused(t *testing.T) {
	t.Parallel()
	r := httptest.NewRequest("POST", "/", io.MultiReader(strings.NewReader("{}"), iotest.ErrReader(io.ErrUnexpectedEOF)))
	if body, err := readBody(httptest.NewRecorder(), r, 100); secret.CodeOf(err) != secret.CodeInvalid {
		t.Errorf("%q, %v", body, err)
	}
}
