package client

import (
	"context"
	"iter"
)

// RouteSecretList lists the names of secrets.
const RouteSecretList = "/v1/secrets/list"

// ListRequest selects the names that begin with Prefix and follow After, in the order of their
// bytes.
type ListRequest struct {
	Prefix string `json:"prefix"`
	// Folders selects one level. What lies deeper is folded into names that end with a slash. A
	// secret "a" and a folder "a/" may both exist.
	Folders bool `json:"folders,omitempty"`
	// Limit is the largest number of names in the answer, at most 10,000. 0 means 1,000.
	Limit int `json:"limit,omitempty"`
	// After is the last name of the page before, from any peer. The name need not exist any more.
	After string `json:"after,omitempty"`
}

// ListAnswer holds one page of names, sorted by their bytes. If More is set, others follow.
type ListAnswer struct {
	Keys  []string `json:"keys"`
	Index uint64   `json:"index"`
	More  bool     `json:"more,omitempty"`
}

// List returns one page of names. For the next one, set After to the last name of the page.
func (c *Client) List(ctx context.Context, request ListRequest) (ListAnswer, error) {
	return read[ListAnswer](ctx, c, RouteSecretList, request)
}

// Names returns all names that request selects. It fetches them page by page, so Limit only sets
// the size of a page. An error ends the names.
//
// A name that exists all the time is returned exactly once, whatever changes meanwhile.
func (c *Client) Names(ctx context.Context, request ListRequest) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		for page, err := range c.Pages(ctx, request) {
			if err != nil {
				yield("", err)
				return
			}
			for _, name := range page.Keys {
				if !yield(name, nil) {
					return
				}
			}
		}
	}
}

// Pages returns the same names as Names, by pages. A watch from the Index of the first page misses
// no change since.
func (c *Client) Pages(ctx context.Context, request ListRequest) iter.Seq2[ListAnswer, error] {
	return func(yield func(ListAnswer, error) bool) {
		for {
			page, err := c.List(ctx, request)
			if !yield(page, err) || err != nil || !page.More || len(page.Keys) == 0 {
				return
			}
			request.After = page.Keys[len(page.Keys)-1]
		}
	}
}
