package keeper

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// canned is a transport with one answer, and the body of that answer.
type canned struct {
	io.Reader
	answer http.Response
	closed bool
}

func (c *canned) RoundTrip(*http.Request) (*http.Response, error) { return &c.answer, nil }
func (c *canned) Close() error                                    { c.closed = true; return nil }
func (c *canned) client() *Client {
	return &Client{
		baseURL:        "https://k",
		limiterByRoute: newRouteLimiters(clientRateLimit),
		httpClient:     &http.Client{Transport: c},
	}
}

func answering(body string) *canned {
	c := &canned{Reader: strings.NewReader(body)}
	c.answer = http.Response{StatusCode: 200, Body: c, TLS: handshake("/spike/keeper/k")}
	return c
}

// Unlimited makes c send every request at once, as a hostile peer would.
func Unlimited(c *Client) *Client {
	c.limiterByRoute = newRouteLimiters(rateLimit{1, rate.Inf})
	return c
}

func TestClientUsesNoProxy(t *testing.T) {
	t.Parallel()
	c, err := NewClient(ClientOptions{
		KeeperName:   "k",
		URL:          "https://k:1",
		TrustDomains: ourDomains,
		Identity:     keylessSource(),
	})
	if err != nil {
		t.Fatal(err)
	}
	if c.httpClient.Transport.(*http.Transport).Proxy != nil {
		t.Error("shares would travel through a proxy")
	}
}

// A call that cannot get its turn in time sends nothing. Calls to other routes do not wait for it.
func TestCallsAreRateLimitedByRoute(t *testing.T) {
	t.Parallel()
	k := answering("{}")
	c := k.client()
	c.limiterByRoute = newRouteLimiters(rateLimit{1, rate.Every(24 * time.Hour)})
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	if _, err := c.ListShares(ctx); err != nil {
		t.Fatal(err)
	}
	k.Reader, k.closed = strings.NewReader("{}"), false
	if _, err := c.ListShares(ctx); !errors.Is(err, errClientQueueFull) || k.closed {
		t.Errorf("beyond the limit: %v, sent %t", err, k.closed)
	}
	if _, err := c.Status(ctx); err != nil {
		t.Errorf("another route: %v", err)
	}
	cancel()
	if _, err := c.ListShares(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("after the caller has left: %v", err)
	}
}

func TestAnswersAtTheirLimits(t *testing.T) {
	t.Parallel()
	for limit, ask := range map[int]func(*Client) error{
		4 << 10:   func(c *Client) error { _, err := c.ListShares(t.Context()); return err },
		128 << 10: func(c *Client) error { _, err := c.Status(t.Context()); return err },
	} {
		full := "{}" + strings.Repeat(" ", limit-2)
		for body, want := range map[string]bool{full: true, full + " ": false, "{": false} {
			k := answering(body)
			if err := ask(k.client()); (err == nil) != want || !k.closed {
				t.Errorf("%d of %d bytes: %v, closed %t", len(body), limit, err, k.closed)
			}
		}
	}
}

func TestClientTakesNoShareFromAFaultyAnswer(t *testing.T) {
	good := string(appendFetchResponse(nil, canary))
	expired, broken, refusing := answering(good), answering(good), answering(`{"err":"access_unauthorized"}`)
	expired.answer.TLS.PeerCertificates[0].NotAfter = time.Unix(1, 0)
	broken.Reader = io.MultiReader(broken.Reader, iotest.ErrReader(errors.New("reset")))
	refusing.answer.StatusCode = 403
	watch := locked.NewWipeCounter(canary[:31])
	defer watch.Stop()
	for _, c := range []struct {
		keeper *canned
		why    string
		wiped  int64
	}{
		{expired, identity.ErrExpired.Error(), 0},
		{broken, "reset", 0},
		{refusing, "check its trust domains", 0},
		{answering(string(appendFetchResponse(nil, canary[:31]))), "invalid share", 1},
		{answering(strings.Replace(good, "}", `,"share":1}`, 1)), errBadResponse.Error(), 1},
	} {
		share, err := c.keeper.client().FetchShare(t.Context(), someSlot)
		if wiped := watch.WipedCopies(); share != nil || !strings.Contains(fmt.Sprint(err), c.why) || wiped != c.wiped {
			t.Errorf("%s: %v; %d copies were wiped", c.why, err, wiped)
		}
	}
}

func TestAddressIsOnlyHostAndPort(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]bool{
		"https://k:1/": true, "https://": false, "https://k:x": false, "https://k:1?a": false, "https://u@k:1": false,
	} {
		if _, err := NewClient(ClientOptions{
			KeeperName:   "k",
			URL:          address,
			TrustDomains: ourDomains,
			Identity:     keylessSource(),
		}); (err == nil) != want {
			t.Errorf("%s: %v", address, err)
		}
	}
}
