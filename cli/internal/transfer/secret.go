package transfer

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// MarkKey is the key of the custom metadata in which Import records up to which version a secret is a copy. Values
// cannot prove that once the source has deleted, pruned or replaced them.
const MarkKey = "spikectl-import"

// mark is the value of MarkKey.
type mark struct {
	source, secret string // hashes of Source.ID, and of the secret's name and time of creation
	version        secret.Version
}

const markFormat = "source %s secret %s version %d"

// parseMark returns the zero mark for a text that is none.
func parseMark(text string) (m mark) {
	if _, err := fmt.Sscanf(text, markFormat, &m.source, &m.secret, &m.version); err != nil {
		return mark{}
	}
	return m
}

func shortHash(text string) string { return fmt.Sprintf("%.8x", sha256.Sum256([]byte(text))) }

// placeholder holds the values of a version that only uses up a number. Import destroys such versions.
var placeholder = secret.Texts(map[string]string{MarkKey: "placeholder for a version without values"})

// Limits of a cluster, which a dry run must know too.
const (
	maxVersionBytes = 1 << 20
	maxKeptVersions = 1000
	maxCustomKeys   = 64
)

// maxVersionsToWrite bounds the writes for one secret. Each pruned version costs one.
const maxVersionsToWrite = 100_000

var errVerification = errors.New(
	"the cluster's copy differs after the import; stop other writers, and repeat the import")

// secretImport is the import of one secret.
type secretImport struct {
	cluster Cluster
	path    string
	// source is what the cluster is to have, and target is what it had when it was last read.
	source, target Secret
	mark           mark // mark of the finished import
	isFinal        bool
}

func (im *importer) importSecret(ctx context.Context, name string) error {
	s := secretImport{cluster: im.target, path: im.Prefix + name, isFinal: im.Final}
	path, err := secret.ParsePath(s.path)
	if err != nil {
		return err
	} else if path.IsReserved() {
		return errors.New("paths below spike/system/ are reserved")
	}
	if s.source, err = im.readSource(ctx, name); err != nil {
		return err
	}
	if s.target, err = im.target.read(ctx, s.path); err != nil {
		return fmt.Errorf("reading it in the cluster: %w", err)
	}
	counter := &im.report.Secrets.Updated
	if s.target.Settings == nil {
		if counter = &im.report.Secrets.Created; s.source.Settings == nil && len(s.source.Versions) == 0 {
			im.report.addNote("secret", name, "it is left out, because the source has no readable version")
			return nil
		}
	}
	s.mark = mark{
		source: shortHash(im.source.ID()),
		secret: shortHash(fmt.Sprint(name, s.source.Created.UTC(), s.source.isUnversioned)),
	}
	conflict := s.alignVersions()
	switch {
	case conflict != nil && !im.Overwrite:
		return fmt.Errorf("the cluster has a different secret at %q: %w; --overwrite replaces it", s.path, conflict)
	case !s.source.isUnversioned && s.source.newest() > maxVersionsToWrite:
		return fmt.Errorf("its version %d is above %d; --newest-only takes it under a new number",
			s.source.newest(), maxVersionsToWrite)
	case conflict == nil && s.isComplete():
		counter = &im.report.Secrets.Unchanged
	case !im.DryRun:
		if err := s.write(ctx, conflict != nil && !s.source.isUnversioned); err != nil {
			return err
		}
	}
	im.report.increment(counter)
	return nil
}

// readSource returns a secret of the source, without the parts that a cluster cannot hold.
func (im *importer) readSource(ctx context.Context, name string) (Secret, error) {
	s, err := im.source.Read(ctx, name)
	if err != nil {
		return s, fmt.Errorf("reading it at the source: %w", err)
	}
	if im.NewestOnly && !s.isUnversioned {
		s.Versions, s.isUnversioned, s.hidesDeletedVersions = s.Versions[max(0, len(s.Versions)-1):], true, false
	}
	if s.Settings != nil && max(s.Settings.MaxVersions, len(s.Versions)) > maxKeptVersions {
		im.report.addNote("secret", name, "the cluster keeps only the newest %d versions", maxKeptVersions)
		s.Settings = new(*s.Settings)
		s.Settings.MaxVersions = min(s.Settings.MaxVersions, maxKeptVersions)
	}
	s.Versions = slices.Clone(s.Versions[max(0, len(s.Versions)-maxKeptVersions):])
	for i, v := range s.Versions {
		if v.State == Live && hasExpired(v) { // it must not be readable again, not even for a moment
			s.Versions[i] = Version{Number: v.Number, State: Deleted}
		}
	}
	im.report.noteDeletedVersions(name, s)
	isCurrent := true
	for i, v := range slices.Backward(s.Versions) {
		if v.State != Live {
			continue
		}
		if err := checkValues(v); err != nil && isCurrent {
			return s, err
		} else if err != nil { // an old version must not keep the current one out
			im.report.addProblem("secret", name, fmt.Errorf("only version %d is left out: %w", v.Number, err))
			s.Versions[i] = Version{Number: v.Number, State: Destroyed}
		}
		isCurrent = false
	}
	return s, nil
}

// checkValues returns the reason for which a cluster refuses the values of a live version.
func checkValues(v Version) error {
	if v.parseErr != nil {
		return v.parseErr
	}
	plaintext, err := v.Values.EncodePlaintext()
	if len(plaintext) > maxVersionBytes {
		return errors.New("the values are larger than 1 MiB")
	}
	return err
}

func hasEqualValues(a, b secret.Values) bool {
	return maps.EqualFunc(a, b, func(a, b secret.Value) bool {
		return a == b || a.IsText() && b.IsText() && a.Text() == b.Text() // JSON has several spellings of a text
	})
}

// alignVersions numbers the values of a source without versions. It returns an error if the import would change or
// follow something in the target that is not a copy of the source.
func (s *secretImport) alignVersions() (conflict error) {
	var previous mark
	if s.target.Settings != nil {
		previous = parseMark(s.target.Settings.Custom[MarkKey])
	}
	isMarked := previous.source == s.mark.source && previous.secret == s.mark.secret
	if !isMarked {
		previous = mark{}
	}
	if s.isFinal && !isMarked && s.hasNoVersionToChange() { // an earlier final run has removed the mark
		previous.version = s.target.newest()
	}
	if s.source.isUnversioned {
		conflict = s.numberCurrentValues(previous.version)
	} else {
		conflict = s.findForeignVersion(previous.version)
	}
	if s.mark.version = s.source.newest(); conflict == nil && s.source.hidesDeletedVersions {
		s.mark.version = max(s.mark.version, s.target.newest())
	}
	if conflict != nil || isMarked || s.target.Settings == nil {
		return conflict
	}
	wanted := s.wantedSettings().Custom
	for key, value := range s.target.Settings.Custom {
		if other, ok := wanted[key]; key != MarkKey && (!ok || other != value) {
			return errors.New("its custom metadata differs")
		}
	}
	return nil
}

// hasNoVersionToChange reports whether the numbers and states of the versions leave nothing to write.
func (s *secretImport) hasNoVersionToChange() bool {
	if s.source.isUnversioned {
		return s.source.version(s.source.newest()).State != Live && s.target.version(s.target.newest()).State != Live
	}
	return s.target.newest() >= s.source.newest() && len(s.stateChanges()) == 0
}

// numberCurrentValues makes the only version of the source the target's newest one, or the one after it.
func (s *secretImport) numberCurrentValues(copiedUpTo secret.Version) (conflict error) {
	if len(s.source.Versions) == 0 {
		s.source.Versions = []Version{{State: Deleted}}
	}
	v, newest := &s.source.Versions[0], s.target.version(s.target.newest())
	v.Number = newest.Number
	if v.State == Live && newest.State == Live && hasEqualValues(v.Values, newest.Values) {
		return nil
	}
	if v.State == Live {
		v.Number++
	} else if v.State = Deleted; newest.Number == 0 { // the target's version may be older, so it is not destroyed
		s.source.Versions = nil
	}
	if newest.Number > copiedUpTo {
		return fmt.Errorf("its version %d is not from this source", newest.Number)
	}
	return nil
}

// findForeignVersion returns an error for the first version of the target that is not a copy.
func (s *secretImport) findForeignVersion(copiedUpTo secret.Version) error {
	for _, want := range s.source.Versions {
		if want.State == Live && want.Number < s.target.newest() && s.target.version(want.Number).State == "" {
			return fmt.Errorf("its version %d is pruned", want.Number)
		}
	}
	for _, have := range s.target.Versions {
		want := s.source.version(have.Number)
		switch isAhead := have.Number > s.source.newest(); {
		case isAhead && (want.State == "" || have.Number > copiedUpTo):
			return fmt.Errorf("it has version %d, which the source does not have", have.Number)
		case want.State == Live && have.State == Destroyed:
			return fmt.Errorf("its version %d is destroyed", have.Number)
		case want.State == Live && have.State == Live:
			if !hasEqualValues(want.Values, have.Values) {
				return fmt.Errorf("its version %d has other values", have.Number)
			}
		case have.Number > copiedUpTo && have.State != Destroyed && !hasEqualValues(have.Values, placeholder):
			return fmt.Errorf("its version %d cannot be compared, because one side has no values", have.Number)
		}
	}
	return nil
}

// stateChanges returns the operations that give the versions of the target their states at the source.
func (s *secretImport) stateChanges() (operations []types.Operation) {
	numbers := map[string][]secret.Version{}
	for _, have := range s.target.Versions {
		switch want := s.source.version(have.Number); {
		case have.State == Destroyed:
		case want.State == Destroyed, want.State != Live && hasEqualValues(have.Values, placeholder):
			numbers["destroy"] = append(numbers["destroy"], have.Number)
		case want.State == Deleted && have.State == Live:
			numbers["delete"] = append(numbers["delete"], have.Number)
		case want.State == Live && have.State == Deleted && !hasExpired(want):
			numbers["undelete"] = append(numbers["undelete"], have.Number)
		}
	}
	for _, op := range slices.Sorted(maps.Keys(numbers)) {
		operations = append(operations, types.Operation{Op: op, Path: s.path, Versions: numbers[op]})
	}
	return operations
}

func hasExpired(v Version) bool { return !v.Expires.IsZero() && v.Expires.Before(time.Now()) }

// wantedSettings returns the settings after the import. What the source does not have stays as it is.
func (s *secretImport) wantedSettings() (wanted Settings) {
	if s.target.Settings != nil {
		wanted = *s.target.Settings
	}
	custom := wanted.Custom
	if s.source.Settings != nil {
		if wanted = *s.source.Settings; wanted.Custom != nil {
			custom = wanted.Custom
		}
	}
	wanted.Custom = map[string]string{}
	maps.Copy(wanted.Custom, custom)
	if delete(wanted.Custom, MarkKey); !s.isFinal && len(wanted.Custom) < maxCustomKeys {
		wanted.Custom[MarkKey] = fmt.Sprintf(markFormat, s.mark.source, s.mark.secret, s.mark.version)
	}
	return wanted
}

// hasSettings reports whether the target has these settings. A MaxVersions of 0 stands for any.
func (s *secretImport) hasSettings(want Settings) bool {
	have := s.target.Settings
	return have != nil && (want.MaxVersions == 0 || want.MaxVersions == have.MaxVersions) &&
		want.CASRequired == have.CASRequired && want.DeleteAfterSeconds == have.DeleteAfterSeconds &&
		maps.Equal(want.Custom, have.Custom)
}

// hasAllVersions reports whether the target has the versions of the source, with their states and values.
func (s *secretImport) hasAllVersions() bool {
	return s.target.newest() >= s.source.newest() && len(s.stateChanges()) == 0 &&
		(s.source.isUnversioned && s.target.newest() == s.source.newest() ||
			s.findForeignVersion(s.mark.version) == nil) &&
		!slices.ContainsFunc(s.source.Versions, func(want Version) bool {
			have := s.target.version(want.Number)
			return want.State == Live && have.State == Live && !hasEqualValues(want.Values, have.Values)
		})
}

func (s *secretImport) isComplete() bool {
	return s.hasAllVersions() && s.hasSettings(s.wantedSettings())
}

// write changes the target. alignVersions accepts the state after each step, so a later run can continue:
//
//  1. Purge a different secret, once the cluster has accepted the new values on top of it.
//  2. Append the missing versions, with placeholders for those without values.
//  3. Delete, undelete and destroy versions.
//  4. Compare the versions.
//  5. Write the settings and the mark, and compare those.
func (s *secretImport) write(ctx context.Context, mustPurge bool) (err error) {
	if mustPurge {
		if err := s.purgeTarget(ctx); err != nil {
			return err
		}
		defer func() {
			if err != nil {
				err = fmt.Errorf("the previous secret was purged, and the import is incomplete; repeat it: %w", err)
			}
		}()
	}
	if err := s.appendVersions(ctx); err != nil {
		return err
	}
	if s.target, err = s.cluster.read(ctx, s.path); err != nil {
		return err
	}
	if operations := s.stateChanges(); len(operations) > 0 {
		for _, o := range operations {
			if err := s.cluster.change(ctx, o, max(s.mark.version, s.source.newest())); err != nil {
				return err
			}
		}
		if s.target, err = s.cluster.read(ctx, s.path); err != nil {
			return err
		}
	}
	if !s.hasAllVersions() {
		return errVerification
	}
	return s.writeSettings(ctx)
}

// purgeTarget first writes the newest values of the source. So a full quota shows before anything is lost.
func (s *secretImport) purgeTarget(ctx context.Context) error {
	newest := s.target.newest()
	if v := s.source.version(s.source.newest()); v.State == Live {
		if err := s.cluster.change(ctx, types.Operation{Op: "put", Path: s.path, Values: v.Values},
			newest); err != nil {
			return fmt.Errorf("the previous secret is kept, because the cluster refuses the new values: %w", err)
		}
		newest++
	}
	s.target = Secret{}
	return s.cluster.change(ctx, types.Operation{Op: "purge", Path: s.path}, newest)
}

func (s *secretImport) appendVersions(ctx context.Context) error {
	var kept uint32
	var deleteAfter uint64
	if s.target.Settings != nil {
		kept, deleteAfter = uint32(s.target.Settings.MaxVersions), s.target.Settings.DeleteAfterSeconds
	}
	for number := s.target.newest() + 1; number <= s.source.newest(); number++ {
		v := s.source.version(number)
		if v.State != Live {
			v.Values = placeholder
		}
		// The settings at the time of a put decide which versions it prunes, and when it expires.
		wantKept, wantDeleteAfter := kept, deleteAfter
		if s.source.Settings != nil {
			span := int(s.source.newest()-s.source.Versions[0].Number) + 1
			wantKept, wantDeleteAfter = uint32(min(max(s.source.Settings.MaxVersions, span), maxKeptVersions)), 0
		}
		if !v.Expires.IsZero() {
			wantDeleteAfter = uint64(max(0, time.Until(v.Expires))/time.Second) + 1
		}
		if wantKept != kept || wantDeleteAfter != deleteAfter {
			kept, deleteAfter = wantKept, wantDeleteAfter
			request := types.MetadataRequest{Path: s.path, MaxVersions: &kept, DeleteAfterSeconds: &deleteAfter}
			if _, err := call(ctx, s.cluster, s.cluster.Client.PutMetadata, request); err != nil {
				return err
			}
		}
		if err := s.cluster.change(ctx, types.Operation{Op: "put", Path: s.path, Values: v.Values},
			number-1); err != nil {
			return fmt.Errorf("writing version %d: %w", number, err)
		}
	}
	return nil
}

func (s *secretImport) writeSettings(ctx context.Context) error {
	wanted := s.wantedSettings()
	if s.hasSettings(wanted) {
		return nil
	}
	request := types.MetadataRequest{
		Path:               s.path,
		MaxVersions:        new(uint32(wanted.MaxVersions)),
		CASRequired:        &wanted.CASRequired,
		DeleteAfterSeconds: &wanted.DeleteAfterSeconds,
		Custom:             map[string]*string{},
	}
	if s.target.Settings != nil {
		for key := range s.target.Settings.Custom {
			request.Custom[key] = nil
		}
	}
	for key, value := range wanted.Custom {
		request.Custom[key] = &value
	}
	if _, err := call(ctx, s.cluster, s.cluster.Client.PutMetadata, request); err != nil {
		return fmt.Errorf("writing its metadata: %w", err)
	}
	m, err := call(ctx, s.cluster, s.cluster.Client.Metadata, s.path)
	s.target.Settings = &Settings{m.MaxVersions, m.CASRequired, m.DeleteAfterSeconds, m.Custom}
	if err == nil && !s.hasSettings(wanted) {
		return errVerification
	}
	return err
}
