package client

import (
	"context"
	"iter"

	"github.com/spike-ha/spike-ha/api/types"
)

// List returns one page of names. For the next one, set After to the last name of the page.
func (c *Client) List(ctx context.Context, request types.ListRequest) (types.ListResponse, error) {
	return postRead[types.ListResponse](ctx, c, types.RouteSecretList, request)
}

// Names returns all names that request selects. It fetches them page by page, so Limit only sets
// the size of a page. An error ends the names.
//
// A name that exists all the time is returned exactly once, whatever changes meanwhile.
func (c *Client) Names(ctx context.Context, request types.ListRequest) iter.Seq2[string, error] {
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
func (c *Client) Pages(ctx context.Context, request types.ListRequest) iter.Seq2[types.ListResponse, error] {
	return func(yield func(types.ListResponse, error) bool) {
		for {
			page, err := c.List(ctx, request)
			if !yield(page, err) || err != nil || !page.More || len(page.Keys) == 0 {
				return
			}
			request.After = page.Keys[len(page.Keys)-1]
		}
	}
}
