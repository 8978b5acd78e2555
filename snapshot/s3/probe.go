package s3

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awsmiddleware "github.com/aws/aws-sdk-go-v2/aws/middleware"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/spike-ha/spike-ha/snapshot"
)

// ProbeResult is the result of a probe for one capability.
type ProbeResult string

// Possible results.
const (
	Yes       ProbeResult = "yes"
	No        ProbeResult = "no"
	Forbidden ProbeResult = "not allowed" // not with these credentials
	Unknown   ProbeResult = "unknown"
)

// Capabilities describes the features of a backend, and the rights of the credentials.
type Capabilities struct {
	Create, Read, List, Delete ProbeResult
	ConditionalPut             ProbeResult // the backend can refuse a second PUT of a name
	ConsistentList             ProbeResult // a list shows new objects at once
	Versioning                 ProbeResult
	ObjectLock                 ProbeResult   // new objects are locked by default
	LockMode                   string        // COMPLIANCE or GOVERNANCE
	LockDuration               time.Duration // a year counts as 365 days
	ClockSkew                  time.Duration // difference of the backend's clock from this machine's
	LeftoverObjects            []string      // objects of the probe that could not be deleted
}

// concurrentPuts is the number of concurrent attempts to create one name.
const concurrentPuts = 4

// Probe finds out the capabilities by trying. It stores a few small objects with new names below
// prefix probe/, and reads, lists and deletes them. Missing rights are results, not errors. Without
// the right to delete, the objects stay there, where no archive reads them. Errors: ErrUnavailable,
// and ErrForbidden if there is no such bucket or the credentials are unknown.
func (b *Bucket) Probe(ctx context.Context, prefix string) (c Capabilities, err error) {
	if prefix != "" && !strings.HasSuffix(prefix, "/") {
		prefix += "/"
	}
	p := probe{
		bucket: b,
		dir:    prefix + "probe/" + strings.ToLower(rand.Text()) + "/",
		result: Capabilities{
			ConditionalPut: Unknown,
			ConsistentList: Unknown,
			Versioning:     Unknown,
			ObjectLock:     Unknown,
			Read:           Unknown,
			Delete:         Unknown,
		},
	}
	for _, step := range []func(context.Context) error{
		p.checkCreate, p.checkConditionalPut, p.checkList, p.checkRead, p.checkObjectLock,
	} {
		if err = step(ctx); err != nil {
			break
		}
	}
	// Remove the stored objects even if the caller has left.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.retry.idleTimeout)
	defer cancel()
	return p.result, errors.Join(err, p.cleanUp(ctx))
}

// probe is a probe in progress.
type probe struct {
	bucket *Bucket
	dir    string
	mu     sync.Mutex // guards stored
	stored []types.ObjectIdentifier
	result Capabilities
}

// toResult converts the error of a request into a result. It returns the error if that says nothing
// about the capability.
func (p *probe) toResult(ctx context.Context, err error) (ProbeResult, error) {
	switch err := p.bucket.translateError(ctx, err); {
	case err == nil:
		return Yes, nil
	case errors.Is(err, snapshot.ErrForbidden) && isAccessDenied(err):
		return Forbidden, nil
	default:
		return Unknown, err
	}
}

// put tries to store content. taken reports whether the backend refused because the name exists.
func (p *probe) put(
	ctx context.Context, name, content string, conditional bool,
) (out *s3.PutObjectOutput, taken bool, err error) {
	in := &s3.PutObjectInput{Bucket: &p.bucket.bucket, Key: aws.String(p.dir + name), Body: strings.NewReader(content)}
	if conditional {
		in.IfNoneMatch = aws.String("*")
	}
	out, err = p.bucket.client.PutObject(ctx, in)
	if err == nil {
		p.mu.Lock()
		p.stored = append(p.stored, types.ObjectIdentifier{Key: in.Key, VersionId: out.VersionId})
		p.mu.Unlock()
	}
	return out, errors.Is(p.bucket.translateError(ctx, err), snapshot.ErrExists), err
}

const probeContent = "the first content"

func (p *probe) checkCreate(ctx context.Context) error {
	out, _, err := p.put(ctx, "object", probeContent, true)
	if err != nil && isNotImplemented(err) {
		p.result.ConditionalPut = No
		out, _, err = p.put(ctx, "object", probeContent, false)
	}
	if p.result.Create, err = p.toResult(ctx, err); p.result.Create != Yes {
		return err
	}
	p.result.Versioning = No
	if aws.ToString(out.VersionId) != "" && aws.ToString(out.VersionId) != "null" {
		p.result.Versioning = Yes
	}
	p.result.ClockSkew, _ = awsmiddleware.GetAttemptSkew(out.ResultMetadata)
	return nil
}

// checkConditionalPut makes several attempts to create one name at the same time. Then it tries to create a
// name that already exists.
func (p *probe) checkConditionalPut(ctx context.Context) error {
	if p.result.Create != Yes || p.result.ConditionalPut == No {
		return nil
	}
	var wg sync.WaitGroup
	results := make([]error, concurrentPuts+1)
	won := 0
	for i := range concurrentPuts {
		wg.Go(func() {
			_, taken, err := p.put(ctx, "contended", fmt.Sprint("contender ", i), true)
			if results[i] = err; taken {
				results[i] = snapshot.ErrExists
			}
		})
	}
	wg.Wait()
	if _, taken, err := p.put(ctx, "object", "a second content", true); taken {
		results[concurrentPuts] = snapshot.ErrExists
	} else if results[concurrentPuts] = err; err == nil {
		won = concurrentPuts // the backend ignores the condition
	}
	for _, err := range results[:concurrentPuts] {
		switch {
		case err == nil:
			won++
		case !errors.Is(err, snapshot.ErrExists):
			return p.bucket.translateError(ctx, err)
		}
	}
	p.result.ConditionalPut = No
	if won == 1 {
		p.result.ConditionalPut = Yes
	}
	return nil
}

func (p *probe) checkList(ctx context.Context) error {
	out, err := p.bucket.client.ListObjectsV2(ctx, &s3.ListObjectsV2Input{Bucket: &p.bucket.bucket, Prefix: &p.dir})
	if p.result.List, err = p.toResult(ctx, err); p.result.List != Yes || p.result.Create != Yes {
		return err
	}
	p.result.ConsistentList = No
	for _, o := range out.Contents {
		if aws.ToString(o.Key) == p.dir+"object" {
			p.result.ConsistentList = Yes
		}
	}
	return nil
}

func (p *probe) checkRead(ctx context.Context) error {
	if p.result.Create != Yes {
		return nil
	}
	out, err := p.bucket.client.GetObject(ctx, &s3.GetObjectInput{
		Bucket: &p.bucket.bucket,
		Key:    aws.String(p.dir + "object"),
	})
	if p.result.Read, err = p.toResult(ctx, err); p.result.Read != Yes {
		return err
	}
	defer out.Body.Close()
	if content, err := io.ReadAll(io.LimitReader(out.Body, 1<<10)); err != nil {
		return p.bucket.translateError(ctx, err)
	} else if string(content) != probeContent && p.result.ConditionalPut == Yes {
		return fmt.Errorf("%w: the backend returned different content than was stored", snapshot.ErrUnavailable)
	}
	return nil
}

func (p *probe) checkObjectLock(ctx context.Context) error {
	out, err := p.bucket.client.GetObjectLockConfiguration(ctx,
		&s3.GetObjectLockConfigurationInput{Bucket: &p.bucket.bucket})
	switch said := p.bucket.translateError(ctx, err); {
	// The bucket has no lock configuration, or the backend does not support locks.
	case errors.Is(said, snapshot.ErrNotFound) || err != nil && isNotImplemented(err):
		p.result.ObjectLock = No
		return nil
	case err != nil:
		p.result.ObjectLock, err = p.toResult(ctx, err)
		return err
	}
	p.result.ObjectLock = No
	if l := out.ObjectLockConfiguration; l != nil && l.ObjectLockEnabled == types.ObjectLockEnabledEnabled &&
		l.Rule != nil && l.Rule.DefaultRetention != nil {
		r := l.Rule.DefaultRetention
		p.result.ObjectLock, p.result.LockMode = Yes, string(r.Mode)
		p.result.LockDuration = time.Duration(aws.ToInt32(r.Days)+365*aws.ToInt32(r.Years)) * 24 * time.Hour
	}
	return nil
}

// cleanUp deletes the stored objects. If it may not delete their versions, it hides them.
func (p *probe) cleanUp(ctx context.Context) error {
	var failed error
	for _, o := range p.stored {
		_, err := p.bucket.client.DeleteObject(ctx, &s3.DeleteObjectInput{
			Bucket:    &p.bucket.bucket,
			Key:       o.Key,
			VersionId: o.VersionId,
		})
		versioned := p.result.Versioning == Yes
		if versioned && err != nil {
			_, err = p.bucket.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &p.bucket.bucket, Key: o.Key})
		}
		answer, err := p.toResult(ctx, err)
		if answer != Yes {
			p.result.LeftoverObjects = append(p.result.LeftoverObjects, *o.Key)
		}
		if p.result.Delete != Yes {
			p.result.Delete = answer
		}
		if err != nil && failed == nil {
			failed = fmt.Errorf("removing %s: %w", *o.Key, err)
		}
	}
	return failed
}

// maxClockSkew is the difference of clocks from which the report contains a warning. Stores still
// accept requests then.
const maxClockSkew = time.Minute

// String returns a report for people, with advice.
func (c Capabilities) String() string {
	var b strings.Builder
	line := func(what string, a ProbeResult, advice string) {
		if advice != "" {
			advice = "  " + advice
		}
		fmt.Fprintf(&b, "%-22s %-12s%s\n", what, a, advice)
	}
	advise := func(when bool, advice string) string {
		if when {
			return advice
		}
		return ""
	}
	line("store objects", c.Create, advise(c.Create == Forbidden, "peers need this permission: deploy/s3/writer.json"))
	line("list objects", c.List, advise(c.List == Forbidden, "all roles need this permission: deploy/s3"))
	line("read objects", c.Read,
		advise(c.Read == Forbidden, "fine for a peer; restoring needs it: deploy/s3/restorer.json"))
	line("delete objects", c.Delete,
		advise(c.Delete == Forbidden, "fine for a peer; pruning needs it: deploy/s3/pruner.json"))
	line("conditional PUT", c.ConditionalPut,
		advise(c.ConditionalPut == No,
			"write conditional=false in the bucket's address; peers then check for the object before they write"))
	line("lists are fresh", c.ConsistentList,
		advise(c.ConsistentList == No, "a new leader may upload existing objects again, which is harmless"))
	line("versioning", c.Versioning,
		advise(c.Versioning == No, "enable versioning, so that deleted objects can be recovered"))
	lock := advise(c.ObjectLock == No, "consider a default retention")
	if c.ObjectLock == Yes {
		lock = fmt.Sprintf("%s, %d days", c.LockMode, int(c.LockDuration.Hours()/24))
	}
	line("object lock", c.ObjectLock, lock)
	if d := c.ClockSkew.Abs(); d > maxClockSkew {
		fmt.Fprintf(&b, "%-22s %s  fix the clock: S3 rejects requests at a skew of 15 minutes\n",
			"clocks differ by", d.Round(time.Second))
	}
	for _, name := range c.LeftoverObjects {
		fmt.Fprintf(&b, "%-22s %s\n", "left behind", name)
	}
	return b.String()
}

// CheckExclusiveCreate implements snapshot.ExclusiveCreator with a probe.
func (b *Bucket) CheckExclusiveCreate(ctx context.Context, prefix string) error {
	if b.noConditionalPut {
		return fmt.Errorf("%w; the bucket's address has conditional=false", snapshot.ErrNoConditionalPut)
	}
	c, err := b.Probe(ctx, prefix)
	switch {
	case c.ConditionalPut == Yes:
		return nil
	case err != nil:
		return err
	case c.Create == Forbidden:
		return fmt.Errorf("%w: the credentials may not create objects below %s", snapshot.ErrForbidden, prefix)
	}
	return fmt.Errorf("%w: 'spikectl snapshot probe --archive URL' shows what the backend supports",
		snapshot.ErrNoConditionalPut)
}
