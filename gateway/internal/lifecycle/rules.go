// Package lifecycle reads the lifecycle rules of buckets, and deletes what they expire.
//
// Rules have S3's format and meaning, without transitions between storage classes. The package assumes that a
// gateway with a wrong clock writes no object, because stores and clients refuse its signatures. It guarantees:
//
//   - Nothing is deleted unless most stores agree with the gateway about the time.
//   - A version is deleted only if it is still the one that a rule expired, and no object lock holds it.
//   - Each deletion is in the audit log before it happens.
package lifecycle

import (
	"crypto/rand"
	"encoding/xml"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Limits of a configuration.
const (
	MaxConfigurationBytes      = 64 << 10 // size of its XML; each request to the bucket reads it
	maxRuleIDLength            = 255
	maxNewerNoncurrentVersions = 100
)

// Errors of Parse. They are wrapped in messages that the client may see.
var (
	ErrMalformed   = errors.New("the lifecycle configuration is malformed")
	ErrInvalidRule = errors.New("a lifecycle rule is invalid")
)

// Configuration has the rules of one bucket. An absent element is nil, so that a client reads back what it wrote.
type Configuration struct {
	XMLName xml.Name `xml:"LifecycleConfiguration"`
	Rules   []rule   `xml:"Rule"`
}

type rule struct {
	ID                             string
	Prefix                         *string // older form of a filter
	Filter                         *filter
	Status                         string
	Expiration                     *expiration
	NoncurrentVersionExpiration    *noncurrentExpiration
	AbortIncompleteMultipartUpload *struct{ DaysAfterInitiation int32 }
}

type filter struct {
	conditions
	And *conditions
}

// conditions must all hold for an object.
type conditions struct {
	Prefix                *string
	Tags                  []tag `xml:"Tag"`
	ObjectSizeGreaterThan *int64
	ObjectSizeLessThan    *int64
}

type tag struct{ Key, Value string }

type expiration struct {
	Date                      *time.Time
	Days                      *int32
	ExpiredObjectDeleteMarker *bool
}

type noncurrentExpiration struct {
	NoncurrentDays          int32
	NewerNoncurrentVersions *int32 // number of noncurrent versions that stay, whatever their age
}

// KnownXMLElements lists the XML elements that Parse reads, as PARENT/CHILD. A "+" marks those that may be repeated.
const KnownXMLElements = `/Rule+ Rule/ID Rule/Prefix Rule/Filter Rule/Status Rule/Expiration
	Rule/NoncurrentVersionExpiration
	Rule/AbortIncompleteMultipartUpload AbortIncompleteMultipartUpload/DaysAfterInitiation
	Filter/Prefix Filter/Tag Filter/ObjectSizeGreaterThan Filter/ObjectSizeLessThan Filter/And
	And/Prefix And/Tag+ And/ObjectSizeGreaterThan And/ObjectSizeLessThan Tag/Key Tag/Value
	Expiration/Date Expiration/Days Expiration/ExpiredObjectDeleteMarker
	NoncurrentVersionExpiration/NoncurrentDays NoncurrentVersionExpiration/NewerNoncurrentVersions`

// Parse reads a configuration in S3's XML, and gives an ID to each rule that has none. The caller must have refused
// what is not in KnownXMLElements. Errors: ErrMalformed, ErrInvalidRule.
func Parse(text []byte) (*Configuration, error) {
	c := &Configuration{}
	if len(text) > MaxConfigurationBytes {
		return nil, fmt.Errorf("%w: it must not exceed %d bytes", ErrMalformed, MaxConfigurationBytes)
	}
	if err := xml.Unmarshal(text, c); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrMalformed, err)
	}
	if len(c.Rules) == 0 {
		return nil, fmt.Errorf("%w: it has no rule", ErrMalformed)
	}
	isUsed := map[string]bool{}
	for i := range c.Rules {
		r := &c.Rules[i]
		if problem := r.structureProblem(); problem != "" {
			return nil, fmt.Errorf("%w: rule %d %s", ErrMalformed, i+1, problem)
		}
		if r.ID == "" {
			r.ID = rand.Text()
		}
		if isUsed[r.ID] || len(r.ID) > maxRuleIDLength {
			return nil, fmt.Errorf("%w: rule %d needs an ID of its own, of at most %d bytes",
				ErrInvalidRule, i+1, maxRuleIDLength)
		}
		isUsed[r.ID] = true
		for _, problem := range []string{r.filterProblem(), r.actionProblem()} {
			if problem != "" {
				return nil, fmt.Errorf("%w: rule %d %s", ErrInvalidRule, i+1, problem)
			}
		}
	}
	return c, nil
}

// Encode returns the configuration in the form that Parse reads. Error: ErrMalformed, if that form is too long.
func (c *Configuration) Encode() (string, error) {
	text, err := xml.Marshal(c)
	if err != nil || len(text) > MaxConfigurationBytes {
		return "", fmt.Errorf("%w: with its IDs it must not exceed %d bytes", ErrMalformed, MaxConfigurationBytes)
	}
	return string(text), nil
}

func countTrue(facts ...bool) int {
	return len(slices.DeleteFunc(facts, func(fact bool) bool { return !fact }))
}

// structureProblem says which elements are missing or exclude each other. It returns "" if there are none.
func (r *rule) structureProblem() string {
	switch f, e := r.Filter, r.Expiration; {
	case r.Status != "Enabled" && r.Status != "Disabled":
		return "needs the Status Enabled or Disabled"
	case (f == nil) == (r.Prefix == nil):
		return "needs either a Filter or a Prefix; an empty Filter selects all objects"
	case f != nil &&
		len(f.Tags)+countTrue(f.Prefix != nil, f.ObjectSizeGreaterThan != nil, f.ObjectSizeLessThan != nil,
			f.And != nil) > 1:
		return "has several conditions in its Filter; put them into And"
	case e != nil && countTrue(e.Date != nil, e.Days != nil, r.expiresDeleteMarkers()) > 1:
		return "may have only one of Date, Days and ExpiredObjectDeleteMarker"
	case e != nil && *e == expiration{}:
		return "has an empty Expiration"
	}
	return ""
}

// filterProblem says what is wrong with the values of the filter. It returns "" if they are right.
func (r *rule) filterProblem() string {
	c := r.conditions()
	hasKey := map[string]bool{}
	for _, t := range c.Tags {
		if t.Key == "" || hasKey[t.Key] {
			return "has an empty or repeated tag key"
		}
		hasKey[t.Key] = true
	}
	switch above, below := c.ObjectSizeGreaterThan, c.ObjectSizeLessThan; {
	case above != nil && *above < 0, below != nil && *below <= 0, above != nil && below != nil && *above >= *below:
		return "has limits that no object size meets"
	case r.AbortIncompleteMultipartUpload != nil && (len(c.Tags) > 0 || above != nil || below != nil):
		return "can select uploads only by a prefix"
	case r.expiresDeleteMarkers() && len(c.Tags) > 0:
		return "cannot select delete markers by tags"
	}
	return ""
}

// actionProblem says what is wrong with the values of the actions. It returns "" if they are right.
func (r *rule) actionProblem() string {
	switch e, n, a := r.Expiration, r.NoncurrentVersionExpiration, r.AbortIncompleteMultipartUpload; {
	case e == nil && n == nil && a == nil:
		return "has no action"
	case e != nil && e.Days != nil && *e.Days < 1, n != nil && n.NoncurrentDays < 1,
		a != nil && a.DaysAfterInitiation < 1:
		return "needs a number of days that is 1 or more"
	case e != nil && e.Date != nil && (!e.Date.Equal(e.Date.Truncate(day)) || e.Date.Unix() < 0):
		return "needs a Date at midnight UTC, in 1970 or later"
	case n != nil && n.NewerNoncurrentVersions != nil &&
		(*n.NewerNoncurrentVersions < 0 || *n.NewerNoncurrentVersions > maxNewerNoncurrentVersions):
		return fmt.Sprintf("may keep at most %d NewerNoncurrentVersions", maxNewerNoncurrentVersions)
	}
	return ""
}

func (r *rule) conditions() conditions {
	switch {
	case r.Filter == nil:
		return conditions{Prefix: r.Prefix}
	case r.Filter.And != nil:
		return *r.Filter.And
	}
	return r.Filter.conditions
}

func (r *rule) expiresDeleteMarkers() bool {
	return r.Expiration != nil && r.Expiration.ExpiredObjectDeleteMarker != nil &&
		*r.Expiration.ExpiredObjectDeleteMarker
}
