package keeper_test

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// The Keeper and the peer wipe every copy of a share when a request ends, even if it is refused.
// A change that adds a copy must update the numbers here.
func TestCopiesOfSharesAreWiped(t *testing.T) {
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	peer := issued(t, a, "/spike/nexus/nexus-1", time.Hour)
	c := client(t, r, "keeper-1", peer)
	secret := share(0x5a)
	text := base64.StdEncoding.EncodeToString(secret)
	numbers := strings.TrimSuffix(strings.Repeat("90,", len(secret)), ",")
	watch := locked.NewWipeCounter(secret, []byte(text), []byte(numbers))
	defer watch.Stop()
	at := slot(1, 1, 1, 1)
	post := func(path, body string, want int) func() error {
		return func() error {
			status, _, _, err := raw(t, r, peer, path, body)
			if err == nil && status != want {
				err = fmt.Errorf("status %d", status)
			}
			return err
		}
	}
	id := base64.StdEncoding.EncodeToString(at.Set[:])
	place := func(index string) string {
		return fmt.Sprintf(`{"cluster":%q,"incarnation":1,"set":%q,"share":%q,"members":{},"index":%s}`, id, id, text,
			index)
	}
	for _, request := range []struct {
		name string
		do   func() error
		want int64
	}{
		{"place", func() error { return c.PlaceShare(t.Context(), at, secret) }, 3},
		{"fetch", func() error {
			got, err := c.FetchShare(t.Context(), at)
			if err == nil && string(got) != string(secret) {
				err = errors.New("another share")
			}
			return err
		}, 2},
		{"no index", post("/v1/keeper/place", place("0"), 400), 2},
		{"a word for an index", post("/v1/keeper/place", place(`"one"`), 400), 2},
		{"contribute", post("/v1/store/contribute", `{"shard":[`+numbers+`]}`, 200), 2},
	} {
		if err := request.do(); err != nil {
			t.Errorf("%s: %v", request.name, err)
		}
		got := int64(0)
		for range 2000 { // the Keeper may finish after it has sent the answer
			if got += watch.WipedCopies(); got >= request.want {
				break
			}
			time.Sleep(time.Millisecond)
		}
		if got != request.want {
			t.Errorf("%s: %d copies were wiped, want %d", request.name, got, request.want)
		}
	}
}
