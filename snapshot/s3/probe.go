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

// CapabilityResult is the result of a probe for one capability.
type CapabilityResult string

// Possible results.
const (
	ProbeYes       CapabilityResult = "yes"
	ProbeNo        CapabilityResult = "no"
	ProbeForbidden CapabilityResult = "not allowed" // not with these credentials
	ProbeUnknown   CapabilityResult = "unknown"
)

// Capabilities describes the features of a backend, and the rights of the credentials.
type Capabilities struct {
	CanCreateObjects, CanReadObjects, CanListObjects, CanDeleteObjects CapabilityResult
	// the backend can refuse a second PUT of a name
	ConditionalPut CapabilityResult
	ConsistentList CapabilityResult // a list shows new objects at once
	Versioning     CapabilityResult
	// new objects are locked by default
	ObjectLock         CapabilityResult
	ObjectLockMode     string        // COMPLIANCE or GOVERNANCE
	ObjectLockDuration time.Duration // a year counts as 365 days
	// difference of the backend's clock from this machine's
	ClockSkew time.Duration
	// objects of the probe that could not be deleted
	UndeletedProbeObjects []string
}

// racingPutsPerProbe is the number of concurrent attempts to create one name.
const racingPutsPerProbe = 4

// ProbeCapabilities finds out the capabilities by trying. It stores a few small objects with new names below
// prefix probe/, and reads, lists and deletes them. Missing rights are results, not errors. Without
// the right to delete, the objects stay there, where no archive reads them. Errors: ErrUnavailable,
// and ErrForbidden if there is no such bucket or the credentials are unknown.
func (b *Bucket) ProbeCapabilities(ctx context.Context, prefix string) (c Capabilities, err error) {
	if prefix != "" && !strings.HasSuffix(prefix, "/") {
		prefix += "/"
	}
	p := capabilityProbe{
		bucket:    b,
		keyPrefix: prefix + "probe/" + strings.ToLower(rand.Text()) + "/",
		result: Capabilities{
			ConditionalPut:   ProbeUnknown,
			ConsistentList:   ProbeUnknown,
			Versioning:       ProbeUnknown,
			ObjectLock:       ProbeUnknown,
			CanReadObjects:   ProbeUnknown,
			CanDeleteObjects: ProbeUnknown,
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
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), b.retryPolicy.idleTimeout)
	defer cancel()
	return p.result, errors.Join(err, p.cleanUp(ctx))
}

// capabilityProbe is a probe in progress.
type capabilityProbe struct {
	bucket        *Bucket
	keyPrefix     string
	mu            sync.Mutex // guards stored
	storedObjects []types.ObjectIdentifier
	result        Capabilities
}

// toResult converts the error of a request into a result. It returns the error if that says nothing
// about the capability.
func (p *capabilityProbe) toResult(ctx context.Context, err error) (CapabilityResult, error) {
	switch err := p.bucket.translateError(ctx, err); {
	case err == nil:
		return ProbeYes, nil
	case errors.Is(err, snapshot.ErrForbidden) && isAccessDenied(err):
		return ProbeForbidden, nil
	default:
		return ProbeUnknown, err
	}
}

// put tries to store content. taken reports whether the backend refused because the name exists.
func (p *capabilityProbe) put(
	ctx context.Context, name, content string, conditional bool,
) (out *s3.PutObjectOutput, alreadyExists bool, err error) {
	in := &s3.PutObjectInput{
		Bucket: &p.bucket.bucketName,
		Key:    aws.String(p.keyPrefix + name),
		Body:   strings.NewReader(content),
	}
	if conditional {
		in.IfNoneMatch = aws.String("*")
	}
	out, err = p.bucket.client.PutObject(ctx, in)
	if err == nil {
		p.mu.Lock()
		p.storedObjects = append(p.storedObjects, types.ObjectIdentifier{Key: in.Key, VersionId: out.VersionId})
		p.mu.Unlock()
	}
	return out, errors.Is(p.bucket.translateError(ctx, err), snapshot.ErrExists), err
}

const probeContent = "the first content"

func (p *capabilityProbe) checkCreate(ctx context.Context) error {
	out, _, err := p.put(ctx, "object", probeContent, true)
	if err != nil && isNotImplemented(err) {
		p.result.ConditionalPut = ProbeNo
		out, _, err = p.put(ctx, "object", probeContent, false)
	}
	if p.result.CanCreateObjects, err = p.toResult(ctx, err); p.result.CanCreateObjects != ProbeYes {
		return err
	}
	p.result.Versioning = ProbeNo
	if aws.ToString(out.VersionId) != "" && aws.ToString(out.VersionId) != "null" {
		p.result.Versioning = ProbeYes
	}
	p.result.ClockSkew, _ = awsmiddleware.GetAttemptSkew(out.ResultMetadata)
	return nil
}

// checkConditionalPut makes several attempts to create one name at the same time. Then it tries to create a
// name that already exists.
func (p *capabilityProbe) checkConditionalPut(ctx context.Context) error {
	if p.result.CanCreateObjects != ProbeYes || p.result.ConditionalPut == ProbeNo {
		return nil
	}
	var wg sync.WaitGroup
	results := make([]error, racingPutsPerProbe+1)
	won := 0
	for i := range racingPutsPerProbe {
		wg.Go(func() {
			_, taken, err := p.put(ctx, "contended", fmt.Sprint("contender ", i), true)
			if results[i] = err; taken {
				results[i] = snapshot.ErrExists
			}
		})
	}
	wg.Wait()
	if _, taken, err := p.put(ctx, "object", "a second content", true); taken {
		results[racingPutsPerProbe] = snapshot.ErrExists
	} else if results[racingPutsPerProbe] = err; err == nil {
		won = racingPutsPerProbe // the backend ignores the condition
	}
	for _, err := range results[:racingPutsPerProbe] {
		switch {
		case err == nil:
			won++
		case !errors.Is(err, snapshot.ErrExists):
			return p.bucket.translateError(ctx, err)
		}
	}
	p.result.ConditionalPut = ProbeNo
	if won == 1 {
		p.result.ConditionalPut = ProbeYes
	}
	return nil
}

func (p *capabilityProbe) checkList(ctx context.Context) error {
	out, err := p.bucket.client.ListObjectsV2(ctx,
		&s3.ListObjectsV2Input{Bucket: &p.bucket.bucketName, Prefix: &p.keyPrefix})
	if p.result.CanListObjects, err = p.toResult(ctx, err); p.result.CanListObjects != ProbeYes ||
		p.result.CanCreateObjects != ProbeYes {
		return err
	}
	p.result.ConsistentList = ProbeNo
	for _, o := range out.Contents {
		if aws.ToString(o.Key) == p.keyPrefix+"object" {
			p.result.ConsistentList = ProbeYes
		}
	}
	return nil
}

func (p *capabilityProbe) checkRead(ctx context.Context) error {
	if p.result.CanCreateObjects != ProbeYes {
		return nil
	}
	out, err := p.bucket.client.GetObject(ctx, &s3.GetObjectInput{
		Bucket: &p.bucket.bucketName,
		Key:    aws.String(p.keyPrefix + "object"),
	})
	if p.result.CanReadObjects, err = p.toResult(ctx, err); p.result.CanReadObjects != ProbeYes {
		return err
	}
	defer out.Body.Close()
	if content, err := io.ReadAll(io.LimitReader(out.Body, 1<<10)); err != nil {
		return p.bucket.translateError(ctx, err)
	} else if string(content) != probeContent && p.result.ConditionalPut == ProbeYes {
		return fmt.Errorf("%w: the backend returned different content than was stored", snapshot.ErrUnavailable)
	}
	return nil
}

func (p *capabilityProbe) checkObjectLock(ctx context.Context) error {
	out, err := p.bucket.client.GetObjectLockConfiguration(ctx,
		&s3.GetObjectLockConfigurationInput{Bucket: &p.bucket.bucketName})
	switch said := p.bucket.translateError(ctx, err); {
	// The bucket has no lock configuration, or the backend does not support locks.
	case errors.Is(said, snapshot.ErrNotFound) || err != nil && isNotImplemented(err):
		p.result.ObjectLock = ProbeNo
		return nil
	case err != nil:
		p.result.ObjectLock, err = p.toResult(ctx, err)
		return err
	}
	p.result.ObjectLock = ProbeNo
	if l := out.ObjectLockConfiguration; l != nil && l.ObjectLockEnabled == types.ObjectLockEnabledEnabled &&
		l.Rule != nil && l.Rule.DefaultRetention != nil {
		r := l.Rule.DefaultRetention
		p.result.ObjectLock, p.result.ObjectLockMode = ProbeYes, string(r.Mode)
		p.result.ObjectLockDuration = time.Duration(aws.ToInt32(r.Days)+365*aws.ToInt32(r.Years)) * 24 * time.Hour
	}
	return nil
}

// cleanUp deletes the stored objects. If it may not delete their versions, it hides them.
func (p *capabilityProbe) cleanUp(ctx context.Context) error {
	var failed error
	for _, o := range p.storedObjects {
		_, err := p.bucket.client.DeleteObject(ctx, &s3.DeleteObjectInput{
			Bucket:    &p.bucket.bucketName,
			Key:       o.Key,
			VersionId: o.VersionId,
		})
		versioned := p.result.Versioning == ProbeYes
		if versioned && err != nil {
			_, err = p.bucket.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &p.bucket.bucketName, Key: o.Key})
		}
		answer, err := p.toResult(ctx, err)
		if answer != ProbeYes {
			p.result.UndeletedProbeObjects = append(p.result.UndeletedProbeObjects, *o.Key)
		}
		if p.result.CanDeleteObjects != ProbeYes {
			p.result.CanDeleteObjects = answer
		}
		if err != nil && failed == nil {
			failed = fmt.Errorf("removing %s: %w", *o.Key, err)
		}
	}
	return failed
}

// clockSkewWarningThreshold is the difference of clocks from which the report contains a warning. Stores still
// accept requests then.
const clockSkewWarningThreshold = time.Minute

// String returns a report for people, with advice.
func (c Capabilities) String() string {
	var b strings.Builder
	line := func(what string, a CapabilityResult, advice string) {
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
	line("store objects", c.CanCreateObjects,
		advise(c.CanCreateObjects == ProbeForbidden, "peers need this permission: deploy/s3/writer.json"))
	line("list objects", c.CanListObjects,
		advise(c.CanListObjects == ProbeForbidden, "all roles need this permission: deploy/s3"))
	line("read objects", c.CanReadObjects,
		advise(c.CanReadObjects == ProbeForbidden, "fine for a peer; restoring needs it: deploy/s3/restorer.json"))
	line("delete objects", c.CanDeleteObjects,
		advise(c.CanDeleteObjects == ProbeForbidden, "fine for a peer; pruning needs it: deploy/s3/pruner.json"))
	line("conditional PUT", c.ConditionalPut,
		advise(c.ConditionalPut == ProbeNo,
			"write conditional=false in the bucket's address; peers then check for the object before they write"))
	line("lists are fresh", c.ConsistentList,
		advise(c.ConsistentList == ProbeNo, "a new leader may upload existing objects again, which is harmless"))
	line("versioning", c.Versioning,
		advise(c.Versioning == ProbeNo, "enable versioning, so that deleted objects can be recovered"))
	lock := advise(c.ObjectLock == ProbeNo, "consider a default retention")
	if c.ObjectLock == ProbeYes {
		lock = fmt.Sprintf("%s, %d days", c.ObjectLockMode, int(c.ObjectLockDuration.Hours()/24))
	}
	line("object lock", c.ObjectLock, lock)
	if d := c.ClockSkew.Abs(); d > clockSkewWarningThreshold {
		fmt.Fprintf(&b, "%-22s %s  fix the clock: S3 rejects requests at a skew of 15 minutes\n",
			"clocks differ by", d.Round(time.Second))
	}
	for _, name := range c.UndeletedProbeObjects {
		fmt.Fprintf(&b, "%-22s %s\n", "left behind", name)
	}
	return b.String()
}

// CheckExclusiveCreate implements snapshot.ExclusiveCreator with a probe.
func (b *Bucket) CheckExclusiveCreate(ctx context.Context, prefix string) error {
	if b.noConditionalPut {
		return fmt.Errorf("%w; the bucket's address has conditional=false, which turns off conditional PUTs",
			snapshot.ErrNoConditionalPut)
	}
	c, err := b.ProbeCapabilities(ctx, prefix)
	switch {
	case c.ConditionalPut == ProbeYes:
		return nil
	case err != nil:
		return err
	case c.CanCreateObjects == ProbeForbidden:
		return fmt.Errorf("%w: the credentials may not create objects below %s", snapshot.ErrForbidden, prefix)
	}
	return fmt.Errorf("%w: 'spikectl snapshot probe --archive URL' shows what the backend supports",
		snapshot.ErrNoConditionalPut)
}
