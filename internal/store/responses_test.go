package store_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// A request at a limit is accepted. One step beyond, it is invalid.
func TestRequestsAtTheirLimits(t *testing.T) {
	t.Parallel()
	type metadata = store.MetadataChange
	type settings = store.SettingsChange
	for over, want := range []secret.Code{"", secret.CodeInvalid} {
		w := newPopulatedFixture(t)
		describe := func(c metadata) error { return errOf(w.PutMetadata(ctx, su, "a", c)) }
		set := func(c settings) error { return errOf(w.PutSettings(ctx, su, c)) }
		limit := func(bytes, secrets uint64) error {
			return errOf(w.PutQuota(ctx, su, store.Quota{Prefix: "q", MaxBytes: bytes, MaxSecrets: secrets}))
		}
		keys := map[string]*string{}
		for i := range 64 + over {
			keys[fmt.Sprint(i)] = ptr("")
		}
		o32, o64, step := uint32(over), uint64(over), time.Duration(over)
		kept, apart := ptr(fsm.MaxRetainedSnapshots+o32), ptr(fsm.MaxArchiveIntervalSeconds+o64)
		for i, err := range []error{
			errOf(w.PutMetadata(ctx, su, "b", metadata{Custom: keys})),
			describe(custom(strings.Repeat("k", 128+over), "")),
			describe(custom(strings.Repeat("k", 1-over), "")),
			describe(custom("k", strings.Repeat("v", 512+over))),
			describe(custom("k"+strings.Repeat("\n", over), "")),
			describe(custom("k", strings.Repeat("\n", over))),
			describe(custom("k", strings.Repeat("\xff", over))),
			describe(metadata{MaxVersions: ptr(1000 + o32)}),
			describe(metadata{DeleteAfter: ptr(-step * time.Second)}),
			describe(metadata{DeleteAfter: ptr(time.Second + step)}),
			describe(metadata{DeleteAfter: ptr((fsm.MaxDeleteAfterSeconds + step) * time.Second)}),
			limit(1-o64, 0), limit(0, 1-o64), limit(1<<62+o64, 0), limit(0, 1<<62+o64),
			set(settings{MaxVersions: ptr(1 - o32)}), set(settings{MaxVersions: ptr(1000 + o32)}),
			set(settings{StateLimitBytes: ptr(1<<20 - o64)}), set(settings{StateLimitBytes: ptr(math.MaxInt64 + o64)}),
			set(settings{ArchiveSnapshotSeconds: apart}), set(settings{ArchiveDrillSeconds: apart}),
			set(settings{KeepHourly: kept}), set(settings{KeepDaily: kept}), set(settings{KeepWeekly: kept}),
			set(settings{KeepMonthly: kept}), set(settings{KeepMinimum: kept}),
			errOf(w.DeleteVersions(ctx, su, "a", make([]secret.Version, 1000+over))),
			errOf(w.List(ctx, su, store.ListQuery{Limit: 10_000 + over})),
		} {
			if secret.CodeOf(err) != want {
				t.Errorf("request %d, %d beyond its limit: %v", i, over, err)
			}
		}
		if _, _, err := w.Encrypt(ctx, su, make([]byte, 65536+over)); (err == nil) != (over == 0) {
			t.Errorf("a plaintext %d beyond its limit: %v", over, err)
		}
		got, err := w.GetSettings(ctx, su)
		all := store.SnapshotRetention{Hourly: *kept, Daily: *kept, Weekly: *kept, Monthly: *kept, Minimum: *kept}
		if err != nil || over == 0 && got != (store.Settings{
			MaxVersions:            1000,
			StateLimitBytes:        math.MaxInt64,
			RaftIndex:              w.ReadStateIndex(),
			ArchiveSnapshotSeconds: *apart,
			ArchiveDrillSeconds:    *apart,
			Retention:              all,
		}) {
			t.Errorf("%+v, %v", got, err)
		}
	}
}

func TestInvalidAndMissingNames(t *testing.T) {
	t.Parallel()
	w, skipDeletedVersions := newPopulatedFixture(t), su
	skipDeletedVersions.FallBackToUndeletedVersion = true
	for code, answers := range map[secret.Code][]error{
		secret.CodeInvalid: {
			errOf(w.GetSecret(ctx, su, "", 0)), errOf(w.GetMetadata(ctx, su, "", 0)),
			errOf(w.EffectivePermissions(ctx, su, web.Caller, "")),
			errOf(w.PutPolicy(ctx, su, policyNamed(""))), errOf(w.GetPolicy(ctx, su, "")),
			errOf(w.DeletePolicy(ctx, su, "")),
			errOf(w.PutQuota(ctx, su, store.Quota{Prefix: "spike/system/x", MaxBytes: 1})),
			errOf(w.PutMetadata(ctx, su, "spike/system/x", custom("k", "v"))),
		},
		secret.CodeNotFound: {
			errOf(w.GetPolicy(ctx, su, "x")), errOf(w.DeletePolicy(ctx, su, "x")), errOf(w.DeleteQuota(ctx, su, "x")),
			errOf(w.GetSecret(ctx, su, "a", 1)), errOf(w.GetMetadata(ctx, skipDeletedVersions, "a", 1)),
			errOf(w.GetMetadata(ctx, skipDeletedVersions, "x", 0)),
		},
	} {
		for i, err := range answers {
			if secret.CodeOf(err) != code {
				t.Errorf("request %d: %v, want %s", i, err, code)
			}
		}
	}
}

func TestRightsNamePoliciesOnlyToTheirReaders(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	for by, r := range map[string]store.Request{"": web, "policy p": su} {
		got, err := w.EffectivePermissions(ctx, r, web.Caller, "web")
		if err != nil || !slices.Equal(got, []store.Grant{{Permission: secret.Read, GrantedBy: by}}) {
			t.Errorf("%s: %+v, %v", r.Caller.ID, got, err)
		}
	}
}

// fixedResultLog is a log that gives one answer to every proposal.
type fixedResultLog struct {
	*fakeLog
	answer []byte
}

func (l *fixedResultLog) Propose(context.Context, []byte) ([]byte, error) { return l.answer, nil }

func TestLeaderResultsBecomeErrors(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	log := &fixedResultLog{w.log, []byte{0xff}}
	s := w.newPeerStore(func(c *store.Config) { c.RaftLog = log })
	wantCode(t, errOf(s.DeletePolicy(ctx, su, "p")), secret.CodeOutcomeUnknown)
	w.log.noRead = secret.Errorf(secret.CodeOverloaded, "no read index")
	for _, c := range []struct {
		result *fsmpb.Result
		code   secret.Code
		text   string
	}{
		{&fsmpb.Result{Code: fsmpb.Code_OK}, secret.CodeOutcomeUnknown, ""}, // lacks the result of the operation
		{&fsmpb.Result{Code: fsmpb.Code_SEALED}, secret.CodeSealed, ""},
		{&fsmpb.Result{Code: fsmpb.Code_NOT_FOUNDED}, secret.CodeUnavailable, ""},
		{&fsmpb.Result{Code: fsmpb.Code_BASIS_MOVED}, secret.CodeOverloaded, "no read index"},
		{&fsmpb.Result{Code: 999}, secret.CodeInternal, ""},
		{&fsmpb.Result{Code: fsmpb.Code_NOT_FOUND}, secret.CodeNotFound, "no policy"},
		{&fsmpb.Result{Code: fsmpb.Code_NOT_FOUND, Operation: 1}, secret.CodeNotFound, "no version"},
	} {
		var err error
		log.answer, err = proto.Marshal(c.result)
		wantCode(t, err, "")
		if _, err = s.PurgeSecret(ctx, su, "a"); secret.CodeOf(err) != c.code ||
			!strings.Contains(err.Error(), c.text) {
			t.Errorf("%v: %v", c.result, err)
		}
	}
}

// The budgets of 4096 identities are kept at once. Another identity waits until one has recovered.
func TestRefusalsOfManyIdentities(t *testing.T) {
	t.Parallel()
	take, now := store.NewRefusalLimiter(), time.Unix(1, 0)
	for i := range 4096 {
		if !take(fmt.Sprint(i), now) {
			t.Fatal("no budget for identity ", i)
		}
	}
	got := []bool{
		take("new", now), take("0", now), take("new", now.Add(99*time.Millisecond)),
		take("new", now.Add(100*time.Millisecond)),
	}
	if !slices.Equal(got, []bool{false, true, false, true}) {
		t.Error(got)
	}
}

// After a second, a stream goes on only with a quorum and with its permission.
func TestStreamIsNotCompletedWithoutADecision(t *testing.T) {
	t.Parallel()
	w, now := newFixture(t), time.Unix(1, 0)
	s := w.newPeerStore(func(c *store.Config) { c.RaftLog, c.Now = w.log, func() time.Time { return now } })
	p := policyNamed("p")
	p.Permissions, p.Path = secret.Execute, secret.Pattern{Kind: secret.Exact, Text: string(secret.SystemCipherPath)}
	wantCode(t, errOf(w.PutPolicy(ctx, su, p)), "")
	stream, err := s.EncryptStream(ctx, web, io.Discard)
	wantCode(t, err, "")
	w.log.noRead, now = errDisk, now.Add(time.Second-1)
	wantCode(t, errOf(stream.Write(nil)), "")
	now = now.Add(1)
	if err := stream.Close(); !errors.Is(err, errDisk) {
		t.Error(err)
	}
	w.log.noRead = nil
	wantCode(t, errOf(w.DeletePolicy(ctx, su, "p")), "")
	wantCode(t, stream.Close(), secret.CodeDenied)
	w.wantRecords(w.audit.len()-1, "cipher.encrypt decision deny")
}

// A write id serves one request. A request that differs in any part does not get its answer.
func TestWriteIDCoversEachPartOfARequest(t *testing.T) {
	t.Parallel()
	w, r := newPopulatedFixture(t), su
	names := []string{"m", "n"}
	for i, do := range []func(n uint64) error{
		func(n uint64) error { return errOf(w.PutSecret(ctx, r, "e", values("1"), ptr(secret.Version(n)))) },
		func(n uint64) error {
			return errOf(w.DestroyVersions(ctx, r, "a", []secret.Version{secret.Version(n + 1)}))
		},
		func(n uint64) error { return errOf(w.PutMetadata(ctx, r, names[n], custom("k", "v"))) },
		func(n uint64) error { return errOf(w.PutMetadata(ctx, r, "a", custom("k", names[n]))) },
		func(n uint64) error { return errOf(w.PutPolicy(ctx, r, policyNamed(names[n]))) },
		func(n uint64) error { return errOf(w.DeletePolicy(ctx, r, names[n])) },
		func(n uint64) error { return errOf(w.PutQuota(ctx, r, store.Quota{Prefix: "m", MaxBytes: n + 1})) },
		func(n uint64) error { return errOf(w.PutQuota(ctx, r, store.Quota{Prefix: "m", MaxSecrets: n + 1})) },
		func(n uint64) error { return errOf(w.DeleteQuota(ctx, r, names[n])) },
		func(n uint64) error {
			return errOf(w.PutSettings(ctx, r, store.SettingsChange{IndexReads: ptr(n == 0)}))
		},
	} {
		r.WriteID = store.WriteID{ID: [16]byte{1, byte(i)}, IndexBeforeFirstAttempt: w.ReadStateIndex()}
		if same, other := errors.Join(do(0), do(0)), do(1); same != nil || secret.CodeOf(other) != secret.CodeInvalid {
			t.Errorf("request %d: the same one: %v, another: %v", i, same, other)
		}
	}
}

func TestDamagedPolicyGrantsNothing(t *testing.T) {
	t.Parallel()
	w := newPopulatedFixture(t)
	check := func(damaged int, code secret.Code) {
		t.Helper()
		for _, s := range []*store.Store{w.Store, w.newPeerStore()} {
			if wantCode(t, errOf(s.GetSecret(ctx, web, "web/lost", 0)), code); s.UndecryptableRecordCount() != damaged {
				t.Errorf("%d damaged records, want %d", s.UndecryptableRecordCount(), damaged)
			}
		}
	}
	w.keys.lost = "lost"
	w.allow("p", "web/lost", secret.Read)
	check(1, secret.CodeDenied)
	w.allow("p", "web", secret.Read)
	check(0, secret.CodeNotFound)
	wantCode(t, errOf(w.PutQuota(ctx, su, store.Quota{Prefix: "lost", MaxBytes: 1})), "")
	check(1, secret.CodeNotFound)
}

func TestErrorsSayWhatIsWrong(t *testing.T) {
	t.Parallel()
	w, skipDeletedVersions := newPopulatedFixture(t), su
	skipDeletedVersions.FallBackToUndeletedVersion = true
	wantCode(t, errOf(w.DeleteVersions(ctx, su, "a", nil)), "")
	wantCode(t, errOf(w.PutMetadata(ctx, su, "empty", custom("k", "v"))), "")
	second := func(o store.Op) error { return errOf(w.Transact(ctx, su, []store.Op{putOp("b", "1"), o})) }
	for start, err := range map[string]error{
		"the secret has no value yet, only metadata": errOf(w.GetSecret(ctx, su, "empty", 0)),
		"all versions of the secret":                 errOf(w.GetSecret(ctx, skipDeletedVersions, "a", 0)),
		"the secret has no live version 1":           errOf(w.GetSecret(ctx, su, "a", 1)),
		"the secret has no live version 2":           errOf(w.GetSecret(ctx, skipDeletedVersions, "a", 2)),
		"the newest version of the secret, 2,":       errOf(w.GetSecret(ctx, su, "a", 0)),
		"the secret has no version that":             errOf(w.UndeleteVersions(ctx, su, "a", []secret.Version{9})),
		"policy name: a name must have":              errOf(w.GetPolicy(ctx, su, "")),
		"policy name: a name may contain":            errOf(w.DeletePolicy(ctx, su, "/")),
		"operations: ":                               errOf(w.Transact(ctx, su, nil)),
		"operation 2, op: ":                          second(store.Op{Path: "a"}),
		"operation 2, path: ":                        second(putOp("b", "2")),
		"operation 2, values: ": second(
			store.Op{Kind: store.OpPurge, Path: "a", Values: values("1")}),
		"operation 2, versions: specify": second(store.Op{Kind: store.OpDestroy, Path: "a"}),
		"operation 2, versions: only": second(store.Op{
			Kind:     store.OpPut,
			Path:     "a",
			Versions: []secret.Version{1},
		}),
		"operation 2: there is no secret": second(store.Op{Kind: store.OpPurge, Path: "c"}),
	} {
		if !strings.HasPrefix(fmt.Sprint(err), start) {
			t.Errorf("%v, want %s…", err, start)
		}
	}
}
