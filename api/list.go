package api

import (
	"bytes"
	"context"
	"encoding/json"
	"net/http"
	"strconv"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

// list returns the handler of the native list.
func (s *Server) list() http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodPost)
		if !ok {
			return
		}
		err := parsed(w, r, s.cfg.BodyLimit, nil, func(q types.ListRequest) error {
			names, err := s.cfg.Store.List(r.Context(), request, store.ListQuery(q))
			if err != nil {
				return err
			}
			return sendList(s, w, r, request, "keys", names.Next, func() string {
				end := `,"index":` + strconv.FormatUint(names.Index, 10)
				if names.HasMore {
					end += `,"more":true`
				}
				return end
			})
		})
		if err != nil {
			s.sendFailure(w, request, err)
		}
	}
}

// listAll returns the handler of SPIKE's list, which has all names in one answer.
func (s *Server) listAll() http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, err := s.open(w, r)
		request.SkipDeletedVersions = true
		if err == nil {
			err = parsed(w, r, s.cfg.BodyLimit, wireNullable, func(struct{}) error {
				names, err := s.cfg.Store.ListAll(r.Context(), request)
				if err != nil {
					return err
				}
				return sendList(s, w, r, request, "keys", names.Next, func() string { return "" })
			})
		}
		if err != nil {
			s.sendWire(w, request, &wireKeys{}, err)
		}
	}
}

// stepPolicies is the number of policies that are encoded in one turn.
const stepPolicies = 100

// listPolicies returns the handler of the list of all policies.
func (s *Server) listPolicies() http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodPost)
		if !ok {
			return
		}
		err := parsed(w, r, s.cfg.BodyLimit, nil, func(struct{}) error {
			list, err := s.cfg.Store.ListPolicies(r.Context(), request)
			if err != nil {
				return err
			}
			next := func(ctx context.Context, use func([]types.Policy)) (more bool, err error) {
				err = s.cfg.Store.RunTimeSlice(ctx, request, func() {
					some := make([]types.Policy, min(len(list), stepPolicies))
					for i := range some {
						some[i] = policyAnswer(list[i])
					}
					use(some)
					list = list[len(some):]
				})
				return len(list) > 0, err
			}
			return sendList(s, w, r, request, "policies", next, func() string { return "" })
		})
		if err != nil {
			s.sendFailure(w, request, err)
		}
	}
}

// partBytes is the size from which on a part of a list is sent.
const partBytes = 32 << 10

// sendList answers with an object whose first field is a list. next calls use with the next elements,
// like Next of store.NameIterator. end returns the other fields, after the last element. The answer is encoded
// and sent in parts. Otherwise, long lists would take the memory and the time of other requests.
//
// If sendList returns an error, it has sent nothing. A later error aborts the answer.
func sendList[T any](s *Server, w http.ResponseWriter, r *http.Request, request store.Request, field string,
	next func(ctx context.Context, use func([]T)) (more bool, err error), end func() string) error {
	var part bytes.Buffer
	defer func() { clear(part.Bytes()[:part.Cap()]) }()
	encoder := json.NewEncoder(&part)
	encoder.SetEscapeHTML(false)
	part.WriteString(`{"` + field + `":`)
	none, begun := true, false
	for more := true; more; {
		var err error
		more, err = next(r.Context(), func(some []T) {
			begin := part.Len()
			_ = encoder.Encode(some) // names and policies can always be encoded
			part.Truncate(part.Len() - len("]\n"))
			if !none { // they continue an array
				part.Bytes()[begin] = ','
			}
			none = false
		})
		switch {
		case err != nil && !begun:
			return err
		case err != nil:
			s.abort(w, request, err)
		case more && part.Len() < partBytes:
			continue
		case !more:
			if none {
				part.WriteByte('[')
			}
			part.WriteString("]" + end() + "}")
		}
		if !begun {
			begun = true
			s.stamp(w, request)
			announce(w)
			if !more {
				w.Header().Set("Content-Length", strconv.Itoa(part.Len()))
			}
			answering(w, part.Cap())
		}
		if _, err := w.Write(part.Bytes()); err != nil {
			s.abort(w, request, err)
		}
		part.Reset()
	}
	return nil
}
