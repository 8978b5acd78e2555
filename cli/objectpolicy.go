package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

func objectPolicyCommand() *cli.Command {
	const forms = `an access key id, spiffe://DOMAIN/PATH, arn:aws:iam::TENANT:root or "*"`
	bucket := &cli.StringFlag{Name: "bucket", Usage: "`BUCKET` that the policy is for"}
	return &cli.Command{Name: "policy", Usage: "write and test bucket policies, offline", Subcommands: []*cli.Command{
		{
			Name:        "make",
			Usage:       "print a policy for a common case",
			ArgsUsage:   "read-only|upload-only|share",
			Action:      makeObjectPolicy,
			Description: "read-only reads and lists. upload-only writes. share reads, lists, writes and deletes.",
			Flags: []cli.Flag{
				bucket,
				&cli.StringSliceFlag{Name: "to", Usage: "`PRINCIPAL` that gets the rights: " + forms},
				&cli.StringFlag{Name: "prefix", Usage: "only keys that begin with `PREFIX`, such as reports/"},
			},
		},
		{
			Name:      "explain",
			Usage:     "show which policy statement allows or denies a request",
			ArgsUsage: "FILE",
			Action:    explainObjectPolicy,
			Flags: []cli.Flag{
				&cli.StringFlag{Name: "as", Usage: "`PRINCIPAL` that makes the request: " + forms},
				&cli.StringFlag{Name: "tenant", Usage: "`TENANT` of that access key or SPIFFE id"},
				&cli.StringFlag{Name: "action", Usage: "`ACTION`, such as s3:GetObject"},
				&cli.StringFlag{Name: "resource", Usage: "`BUCKET/KEY`, or a bucket"},
				&cli.GenericFlag{
					Name:  "value",
					Value: conditionValues{},
					Usage: "`KEY=VALUE` for conditions; may be repeated",
				},
			},
		},
		{
			Name:      "check",
			Usage:     "check whether a policy is valid, and show which parts other S3 services do not support",
			ArgsUsage: "FILE",
			Flags:     []cli.Flag{bucket},
			Action:    checkObjectPolicy,
		},
	}}
}

// conditionValues collects --value by key, in lower case. A StringSliceFlag would split at commas.
type conditionValues map[string][]string

func (v conditionValues) String() string { return "" }

func (v conditionValues) Set(pair string) error {
	key, value, ok := strings.Cut(pair, "=")
	if !ok {
		return usageErrorf("expected KEY=VALUE")
	}
	key = strings.ToLower(key)
	v[key] = append(v[key], value)
	return s3policy.CheckConditionKey(key)
}

func makeObjectPolicy(c *cli.Context) error {
	if err := errors.Join(checkArgCount(c, 1, 1), requireFlags(c, "bucket", "to")); err != nil {
		return err
	}
	principals := splitCommaList(c.StringSlice("to"))
	text, err := s3policy.FromTemplate(c.Args().First(), c.String("bucket"), c.String("prefix"), principals...)
	if err == nil {
		_, err = c.App.Writer.Write(text)
	}
	return markLocalError(err)
}

func readObjectPolicy(c *cli.Context) ([]byte, error) {
	if err := errors.Join(checkOutputFormat(c), checkArgCount(c, 1, 1)); err != nil {
		return nil, err
	}
	return readInput(c, c.Args().First())
}

func checkObjectPolicy(c *cli.Context) error {
	text, err := readObjectPolicy(c)
	if err != nil {
		return err
	}
	notes, err := s3policy.CheckBucketPolicy(text, c.String("bucket"))
	if err != nil {
		return markLocalError(err)
	}
	return printResult(c, map[string]any{"valid": true, "notes": append([]string{}, notes...)}, func(w io.Writer) {
		fmt.Fprintln(w, "the policy is valid")
		for _, note := range notes {
			fmt.Fprintln(w, "Note:", note)
		}
	})
}

// policyExplanation is the document of "object policy explain".
type policyExplanation struct {
	Effect               string   `json:"effect"`
	Statement            string   `json:"statement,omitempty"`
	MissingConditionKeys []string `json:"absent,omitempty"` // condition keys that were needed and had no value
}

func explainObjectPolicy(c *cli.Context) error {
	r, values, err := s3RequestFromFlags(c)
	if err != nil {
		return markLocalError(err)
	}
	text, err := readObjectPolicy(c)
	if err != nil {
		return err
	}
	p, err := s3policy.Parse(text)
	if err != nil {
		return markLocalError(err)
	}
	var absent []string
	r.ConditionValues = func(key string) []string {
		if values[key] == nil && !slices.Contains(absent, key) {
			absent = append(absent, key)
		}
		return values[key]
	}
	d := p.Decide(r)
	return printResult(c, policyExplanation{d.Effect.String(), d.StatementName, absent}, func(w io.Writer) {
		if d.Effect == s3policy.NoEffect {
			fmt.Fprintln(w, "None: no statement applies, so the caller's own rights decide")
		} else {
			fmt.Fprintf(w, "%s: statement %s\n", d.Effect, d.StatementName)
		}
		for _, key := range absent {
			fmt.Fprintf(w, "Note: %s was treated as absent; set this condition key with --value\n", key)
		}
	})
}

// s3RequestFromFlags returns the request to explain. By default it is made now, over TLS.
func s3RequestFromFlags(c *cli.Context) (r s3policy.Request, values conditionValues, err error) {
	if err := requireFlags(c, "as", "action", "resource"); err != nil {
		return r, nil, err
	}
	if r, err = s3policy.RequestFromPrincipal(c.String("as")); err != nil {
		return r, nil, err
	}
	r.Tenant, r.Action = cmp.Or(r.Tenant, c.String("tenant")), c.String("action")
	resource := strings.TrimPrefix(strings.TrimPrefix(c.String("resource"), "arn:aws:s3:::"), "s3://")
	r.Bucket, r.ObjectKey, _ = strings.Cut(resource, "/")
	now := time.Now().UTC()
	values = conditionValues{
		"aws:securetransport": {"true"},
		"aws:currenttime":     {now.Format(time.RFC3339)},
		"aws:epochtime":       {strconv.FormatInt(now.Unix(), 10)},
	}
	maps.Copy(values, c.Generic("value").(conditionValues))
	return r, values, s3policy.CheckAction(r.Action)
}
