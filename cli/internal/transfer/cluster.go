package transfer

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

// Cluster is the target of an import, or the source of an export.
type Cluster struct {
	Client  *client.Client
	Timeout time.Duration // for each request, with its retries
}

// call makes one request within the cluster's timeout.
func call[Request, Response any](
	ctx context.Context, c Cluster, method func(context.Context, Request) (Response, error), request Request,
) (Response, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	return method(ctx, request)
}

// list returns the paths that begin with prefix.
func (c Cluster) list(ctx context.Context, prefix string) (paths []string, err error) {
	for request := (types.ListRequest{Prefix: prefix}); ; request.After = paths[len(paths)-1] {
		page, err := call(ctx, c, c.Client.List, request)
		if paths = append(paths, page.Keys...); err != nil || !page.More || len(page.Keys) == 0 {
			return paths, err
		}
	}
}

// read returns a secret with the values of all live versions. Its Settings are nil if there is no such secret.
func (c Cluster) read(ctx context.Context, path string) (Secret, error) {
	m, err := call(ctx, c, c.Client.Metadata, path)
	if secret.CodeOf(err) == secret.CodeNotFound {
		return Secret{}, nil
	} else if err != nil {
		return Secret{}, err
	}
	s := Secret{
		Created:  m.Created,
		Settings: &Settings{m.MaxVersions, m.CASRequired, m.DeleteAfterSeconds, m.Custom},
		Versions: []Version{},
	}
	for _, info := range m.Versions {
		v := Version{Number: info.Version, State: Live, Created: info.Created}
		switch {
		case info.Destroyed:
			v.State = Destroyed
		case info.Deleted != nil:
			v.State = Deleted
		default:
			if v.Values, err = c.readValues(ctx, path, v.Number); err != nil {
				return Secret{}, err
			}
			if info.Expires != nil {
				v.Expires = *info.Expires
			}
		}
		s.Versions = append(s.Versions, v)
	}
	return s, nil
}

func (c Cluster) readValues(ctx context.Context, path string, number secret.Version) (secret.Values, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	values, _, err := c.Client.GetValues(ctx, path, number)
	return values, err
}

// change makes an operation, if the newest version of its secret is the expected one.
func (c Cluster) change(ctx context.Context, o types.Operation, expected secret.Version) (err error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	switch o.ExpectedVersion = &expected; o.Op {
	case "put":
		_, err = c.Client.PutValues(ctx, o.Path, o.Values, o.ExpectedVersion)
	case "undelete": // it has no compare-and-set, and loses nothing
		_, err = c.Client.Undelete(ctx, o.Path, o.Versions...)
	default:
		_, err = c.Client.Transact(ctx, o)
	}
	return err
}

func (c Cluster) policies(ctx context.Context) ([]types.Policy, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	return c.Client.ListPolicies(ctx)
}
