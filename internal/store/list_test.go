package store_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func TestList(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, p := range []string{"a", "a-b", "a/b", "a/b/c", "ab/1", "b/1"} {
		if _, err := w.PutSecret(ctx, su, p, values("x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	show := func(r store.Request, q store.ListQuery) string {
		page, err := list(w.Store, r, q)
		if err != nil {
			return string(secret.CodeOf(err))
		}
		if page.more {
			page.keys = append(page.keys, "…")
		}
		return strings.Join(page.keys, " ")
	}
	for _, c := range []struct {
		q    store.ListQuery
		want string
	}{
		{store.ListQuery{Prefix: "a"}, "a a-b a/b a/b/c ab/1"},
		{store.ListQuery{Prefix: "a/"}, "a/b a/b/c"},
		{store.ListQuery{Prefix: "zz"}, ""},
		{store.ListQuery{Prefix: "/a"}, "invalid"},
		{store.ListQuery{Prefix: "a//"}, "invalid"},
		{store.ListQuery{Limit: 2}, "a a-b …"},
		{store.ListQuery{Limit: -1}, "invalid"},
		{store.ListQuery{Limit: store.MaxListLimit + 1}, "invalid"},
		{store.ListQuery{After: "a//b"}, "invalid"},
		{store.ListQuery{Prefix: "a", After: "a-b", Limit: 2}, "a/b a/b/c …"},
		{store.ListQuery{Prefix: "b", After: "a"}, "b/1"}, // a cursor from elsewhere only says where to begin
		{store.ListQuery{Prefix: "a", After: "b"}, ""},
		// "-" comes before "/", so "a-b" stands between the secret "a" and the folder "a/".
		{store.ListQuery{Prefix: "a", Folders: true}, "a a-b a/ ab/"},
		{store.ListQuery{Prefix: "a", Folders: true, Limit: 3}, "a a-b a/ …"},
		{store.ListQuery{Prefix: "a", Folders: true, After: "a/"}, "ab/"},
		{store.ListQuery{Prefix: "a", Folders: true, After: "a/b"}, "ab/"}, // from a list without folders
		{store.ListQuery{Prefix: "a/", Folders: true}, "a/b a/b/"},
		{store.ListQuery{Prefix: "a/", Folders: true, After: "a/b"}, "a/b/"},
	} {
		if got := show(su, c.q); got != c.want {
			t.Errorf("%+v: %q, want %q", c.q, got, c.want)
		}
	}
	for _, q := range []store.ListQuery{{}, {Prefix: "/a"}, {Limit: -1}, {After: "//"}} {
		if got := show(web, q); got != "denied" {
			t.Errorf("%+v without a policy: %q", q, got)
		}
	}
	w.allow("read", "b", secret.Read)
	if got := show(web, store.ListQuery{}); got != "denied" {
		t.Errorf("with a policy for reading: %q", got)
	}
	w.allow("web", "a/b", secret.List)
	if got := show(web, store.ListQuery{}); got != "a/b a/b/c" {
		t.Errorf("with a policy for a/b: %q", got)
	}
	if got := show(web, store.ListQuery{Folders: true}); got != "a/" {
		t.Errorf("with a policy for a/b, folders: %q", got)
	}
	if got := show(web, store.ListQuery{Limit: 2}); got != "a/b a/b/c" {
		t.Errorf("names that the caller may not list count as more: %q", got)
	}
	w.PurgeSecret(ctx, su, "a/b")
	if got := show(su, store.ListQuery{Prefix: "a/", After: "a/b"}); got != "a/b/c" {
		t.Errorf("after a name that was purged: %q", got)
	}
}

// Pages show exactly what a simple model shows, at any limit and with any policies. A name that
// exists all the time is in exactly one page, whatever changes between them.
func TestListPages(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(r *rapid.T) {
		w := newFixture(t)
		path := rapid.Map(rapid.SliceOfN(rapid.StringMatching(`[ab.\-]?[ab]`), 1, 4), func(s []string) string {
			return strings.Join(s, "/")
		})
		pattern := rapid.Custom(func(r *rapid.T) secret.Pattern {
			kind := rapid.SampledFrom([]secret.MatchKind{
				secret.Exact, secret.Prefix, secret.Glob, secret.Regexp,
			}).Draw(r, "kind")
			text := path.Draw(r, "text")
			switch kind {
			case secret.Glob:
				text = strings.Replace(text, "a", rapid.SampledFrom([]string{"*", "**"}).Draw(r, "stars"), 1)
			case secret.Regexp:
				text = strings.Replace(text,
					"a", rapid.SampledFrom([]string{".*", "(a|b)", "a?"}).Draw(r, "expression"), 1)
			}
			return secret.Pattern{Kind: kind, Text: text}
		})
		caller, may := su, func(string) bool { return true }
		if patterns := rapid.SliceOfN(pattern, 0, 4).Draw(r, "policies"); len(patterns) > 0 {
			var compiled []*policy.Compiled
			for i, p := range patterns {
				rule := secret.Policy{
					Name:        fmt.Sprint("p", i),
					Path:        p,
					Permissions: secret.List,
					SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
				}
				if _, err := w.PutPolicy(ctx, su, rule); err != nil {
					r.Fatal(err)
				}
				c, err := policy.Compile(rule)
				if err != nil {
					r.Fatal(err)
				}
				compiled = append(compiled, c)
			}
			set := policy.NewSet(compiled...)
			caller, may = web, func(name string) bool {
				return set.Decide(web.Caller, secret.List, secret.Path(name)).Allowed
			}
		}

		names := map[string]bool{}
		change := func(name string, exists bool) {
			if exists == names[name] {
				return
			}
			var err error
			if exists {
				_, err = w.PutSecret(ctx, su, name, values("x"), nil)
			} else {
				_, err = w.PurgeSecret(ctx, su, name)
			}
			if err != nil {
				r.Fatal(name, err)
			}
			names[name] = exists
		}
		for _, name := range rapid.SliceOfN(path, 0, 40).Draw(r, "names") {
			change(name, true)
		}
		q := store.ListQuery{Folders: rapid.Bool().Draw(r, "folders"), Limit: rapid.IntRange(1, 5).Draw(r, "limit")}
		if rapid.Bool().Draw(r, "below") {
			q.Prefix = path.Draw(r, "prefix") + rapid.SampledFrom([]string{"", "/"}).Draw(r, "slash")
		}
		model := func(after string) []string {
			var all []string
			for name, exists := range names {
				rest, below := strings.CutPrefix(name, q.Prefix)
				if !exists || !below || !may(name) {
					continue
				}
				if first, _, deeper := strings.Cut(rest, "/"); q.Folders && deeper {
					name = q.Prefix + first + "/"
				}
				if after == "" || name > after {
					all = append(all, name)
				}
			}
			slices.Sort(all)
			return slices.Compact(all)
		}

		always, seen := model(""), []string{}
		for more := true; more; {
			page, err := list(w.Store, caller, q)
			if err != nil {
				r.Fatal(err)
			}
			want := model(q.After)
			if !slices.Equal(page.keys, want[:min(len(want), q.Limit)]) || page.more != (len(want) > q.Limit) {
				r.Fatalf("%+v: %q, more: %v; the model has %q", q, page.keys, page.more, want)
			}
			if more = page.more; more {
				q.After = page.keys[len(page.keys)-1]
			}
			seen = append(seen, page.keys...)
			for range rapid.IntRange(0, 3).Draw(r, "changes") {
				change(path.Draw(r, "changed"), rapid.Bool().Draw(r, "exists"))
			}
			still := model("")
			always = slices.DeleteFunc(always, func(name string) bool { return !slices.Contains(still, name) })
		}
		if !slices.IsSorted(seen) || len(slices.Compact(slices.Clone(seen))) != len(seen) {
			r.Fatalf("not sorted, or with duplicates: %q", seen)
		}
		for _, name := range always {
			if !slices.Contains(seen, name) {
				r.Fatalf("%q existed all the time, and is not in %q", name, seen)
			}
		}
	})
}

// A list that no literal narrows looks at every name. It finds the only one that the caller may
// list, and gives up when its time is over.
func TestListOfManyNames(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	const names = 5000
	for n := range names {
		if _, err := w.PutSecret(ctx, su, fmt.Sprintf("t/%04d/db", n), values("x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	if got := w.names(); len(got) != names || !slices.IsSorted(got) {
		t.Errorf("all: %d names", len(got))
	}
	for _, limit := range []int{999, 1000, 1001, 2000, names - 1, names, names + 1} {
		page, err := list(w.Store, su, store.ListQuery{Limit: limit})
		if err != nil || len(page.keys) != min(limit, names) || page.more != (limit < names) ||
			!slices.IsSorted(page.keys) {
			t.Errorf("limit %d: %d names, more: %v, %v", limit, len(page.keys), page.more, err)
		}
	}
	if _, err := w.PutPolicy(ctx, su, secret.Policy{
		Name:        "last",
		Permissions: secret.List,
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Glob, Text: "*/4999/db"},
	}); err != nil {
		t.Fatal(err)
	}
	if page, err := list(w.Store, web, store.ListQuery{Limit: 1}); err != nil ||
		!slices.Equal(page.keys, []string{"t/4999/db"}) || page.more {
		t.Errorf("%+v, %v", page, err)
	}

	if _, err := w.PutPolicy(ctx, su, secret.Policy{
		Name:        "slow",
		Permissions: secret.List,
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: web.Caller.ID},
		Path:        secret.Pattern{Kind: secret.Regexp, Text: "^x.{0,400}none$"},
	}); err != nil {
		t.Fatal(err)
	}
	for n := range 200 {
		if _, err := w.PutSecret(ctx, su, fmt.Sprintf("x/%s/%d", strings.Repeat("a", 450), n), values("x"),
			nil); err != nil {
			t.Fatal(err)
		}
	}
	over, cancel := context.WithCancel(ctx)
	cancel()
	late, err := w.List(ctx, web, store.ListQuery{Prefix: "x/"})
	if err != nil {
		t.Fatal(err)
	}
	_, err = late.Next(over, func([]string) { t.Error("it found a name") })
	wantCode(t, err, secret.CodeOverloaded)
}

// A list and a batch have 1000 entries by default. Neither goes on after a seal.
func TestListsComeInParts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		q := store.WatchQuery{AfterIndex: w.ReadStateIndex()}
		var ops []store.Op
		for i := range 1001 {
			ops = append(ops, putOp(fmt.Sprint(i), ""))
		}
		for some := range slices.Chunk(ops, 50) {
			wantCode(t, errOf(w.Transact(ctx, su, some)), "")
		}
		if p, err := list(w.Store, su, store.ListQuery{}); err != nil || len(p.keys) != 1000 || !p.more {
			t.Error(len(p.keys), p.more, err)
		}
		if b := w.watch(su, q); len(b.Events) != 1000 || b.ThroughIndex != w.ReadStateIndex()-1 {
			t.Errorf("%d events up to index %d of %d", len(b.Events), b.ThroughIndex, w.ReadStateIndex())
		}
		names, err := w.ListAll(ctx, su)
		wantCode(t, err, "")
		watched := make(chan error, 1)
		wantCode(t, w.RunTimeSlice(ctx, web, func() {
			go func() { watched <- errOf(w.Watch(ctx, su, q)) }()
			synctest.Wait()
			w.Close()
		}), "")
		wantCode(t, <-watched, secret.CodeSealed)
		wantCode(t, errOf(collectPage(names, nil)), secret.CodeSealed)
	})
}
