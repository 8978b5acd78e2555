package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

func policyFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "name", Usage: "`NAME` of the policy"},
		&cli.StringFlag{
			Name:  "path-pattern",
			Usage: "`PATTERN` of paths: exact:TEXT, prefix:TEXT, glob:TEXT or regexp:TEXT",
		},
		&cli.StringFlag{
			Name:  "spiffeid-pattern",
			Usage: "`PATTERN` of SPIFFE IDs, in the same format as --path-pattern",
		},
		&cli.StringFlag{
			Name:  "permissions",
			Usage: "comma-separated `LIST` of permissions: read, write, list, execute, super",
		},
	}
}

// patternHelp explains patterns, which match whole names only.
const patternHelp = `Patterns match whole names, never a part:
  exact:tenants/acme/db     this name
  prefix:tenants/acme       this name, and all below it (not tenants/acme2)
  glob:tenants/*/db         * stands for anything without a slash, ** for anything
  regexp:tenants/[a-z]+/db  a Go regular expression; ^…$ may be written alone
Only a pattern that begins with spike/system grants rights on those reserved paths.`

func policyCommand() *cli.Command {
	return &cli.Command{Name: "policy", Usage: "manage access policies", Subcommands: []*cli.Command{
		{
			Name:        "create",
			Usage:       "create a policy; it must not exist",
			Description: patternHelp,
			Flags:       policyFlags(),
			Action:      withClient(createPolicy),
		},
		{
			Name:  "apply",
			Usage: "create or replace a policy",
			Description: patternHelp +
				"\n\nA file has name, spiffeidPattern, pathPattern and permissions, or is what " +
				"'policy get --format yaml' prints." +
				"\nSeveral policies are separated by ---. All are checked, and then applied in order." +
				"\nWith --name, it may be a policy in S3's format whose resources are paths of secrets.",
			Flags: append([]cli.Flag{&cli.StringFlag{
				Name:  "file",
				Usage: "YAML or JSON `FILE` with the policy; - is standard input",
			}}, policyFlags()...),
			Action: withClient(applyPolicy),
		},
		{Name: "get", Usage: "show a policy", ArgsUsage: "NAME", Action: withClient(getPolicy)},
		{Name: "list", Usage: "list all policies", Action: withClient(listPolicies)},
		{
			Name:      "delete",
			Usage:     "delete a policy, which revokes the access that it granted",
			ArgsUsage: "NAME",
			Flags: []cli.Flag{&cli.BoolFlag{
				Name:    "yes",
				Aliases: []string{"y"},
				Usage:   "skip the confirmation prompt",
			}},
			Action: withClient(deletePolicy),
		},
	}}
}

// parsePattern reads KIND:TEXT, or a pattern without a kind, as in SPIKE. Such a pattern is a
// regular expression between ^ and $.
func parsePattern(flag, s string) (secret.Pattern, error) {
	kind, text, ok := strings.Cut(s, ":")
	switch k := secret.MatchKind(kind); {
	case s == "":
		return secret.Pattern{}, usageErrorf("--%s is missing", flag)
	case ok && (k == secret.Exact || k == secret.Prefix || k == secret.Glob || k == secret.Regexp):
		return secret.Pattern{Kind: k, Text: text}, nil
	case strings.HasPrefix(s, "^") && strings.HasSuffix(s, "$"):
		return secret.Pattern{Kind: secret.Regexp, Text: s}, nil
	}
	return secret.Pattern{}, usageErrorf("--%s must be exact:TEXT, prefix:TEXT, glob:TEXT, regexp:TEXT or ^EXPRESSION$",
		flag)
}

func policyFromFlags(c *cli.Context) (types.Policy, error) {
	if c.String("name") == "" {
		return types.Policy{}, usageErrorf("--name is missing")
	}
	id, err := parsePattern("spiffeid-pattern", c.String("spiffeid-pattern"))
	if err != nil {
		return types.Policy{}, err
	}
	path, err := parsePattern("path-pattern", c.String("path-pattern"))
	if err != nil {
		return types.Policy{}, err
	}
	if c.String("permissions") == "" {
		return types.Policy{}, usageErrorf("--permissions is missing")
	}
	return types.Policy{
		Name:        c.String("name"),
		SPIFFEID:    id,
		Path:        path,
		Permissions: splitCommaList([]string{c.String("permissions")}),
	}, nil
}

func createPolicy(c *cli.Context, dial clientDialer) error {
	p, err := policyFromFlags(c)
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	switch _, err := cl.GetPolicy(ctx, p.Name); {
	case err == nil:
		return &secret.Error{
			Code:    secret.CodeConflict,
			Message: fmt.Sprintf("the policy %q exists; 'spikectl policy apply' replaces it", p.Name),
		}
	case secret.CodeOf(err) != secret.CodeNotFound:
		return err
	}
	return putPolicies(c, ctx, cl, p)
}

// policyFile is a policy file: written by hand, written for SPIKE, or printed by "policy get".
type policyFile struct {
	types.Policy    `yaml:",inline"`
	SPIFFEIDPattern string `yaml:"spiffeidPattern"`
	PathPattern     string `yaml:"pathPattern"`
	Created         string `yaml:"createdTime"` // in printed policies; ignored
	Updated         string `yaml:"updatedTime"`
}

func applyPolicy(c *cli.Context, dial clientDialer) error {
	policies := make([]types.Policy, 1)
	text, err := readPolicyFile(c)
	switch {
	case err != nil:
		return err
	case s3PolicyRegexp.Match(text):
		return applyS3Policy(c, dial, text)
	case c.IsSet("file"):
		policies, err = policiesFromYAML(text)
	default:
		policies[0], err = policyFromFlags(c)
	}
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	return putPolicies(c, ctx, cl, policies...)
}

// readPolicyFile returns the content of --file, if that is set. It refuses flags that the file
// replaces.
func readPolicyFile(c *cli.Context) ([]byte, error) {
	if !c.IsSet("file") {
		return nil, nil
	}
	text, err := readInput(c, c.String("file"))
	if err != nil {
		return nil, err
	}
	for _, f := range policyFlags() {
		if name := f.Names()[0]; c.IsSet(name) && (name != "name" || !s3PolicyRegexp.Match(text)) {
			return nil, usageErrorf("--%s cannot be combined with --file, which already sets it", name)
		}
	}
	return text, nil
}

// yamlErrorDetailRegexp matches the parts of the YAML library's errors that repeat a value or name a Go type.
var yamlErrorDetailRegexp = regexp.MustCompile("(?s) `.*?`| in type cli.policyFile")

// policiesFromYAML returns the policies of all documents of a file. It checks several policies as the cluster does, so
// that a mistake in a later one does not leave the file half applied.
func policiesFromYAML(text []byte) (policies []types.Policy, err error) {
	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	for number := 1; ; number++ {
		var f *policyFile
		if err := decoder.Decode(&f); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, usageErrorf("invalid policy file: %s", yamlErrorDetailRegexp.ReplaceAllString(err.Error(), ""))
		}
		if f == nil { // an empty document
			continue
		}
		p, err := f.policy()
		if err != nil {
			return nil, usageErrorf("document %d of the policy file is invalid: %w", number, err)
		}
		if slices.ContainsFunc(policies, func(other types.Policy) bool { return other.Name == p.Name }) {
			return nil, usageErrorf("the policy file has two policies named %q", p.Name)
		}
		policies = append(policies, p)
	}
	if len(policies) == 0 {
		return nil, usageErrorf("the policy file has no policy")
	}
	for _, p := range policies[1:] { // the cluster checks the first before anything changes
		if err := validatePolicy(p); err != nil {
			return nil, markLocalError(usageErrorf("policy %q: %w; nothing was changed", p.Name, err))
		}
	}
	return policies, nil
}

func validatePolicy(p types.Policy) error {
	permissions, err := secret.ParsePermissions(p.Permissions)
	if err == nil {
		_, err = policy.Validate(secret.Policy{
			Name:        p.Name,
			SPIFFEID:    p.SPIFFEID,
			Path:        p.Path,
			Permissions: permissions,
		})
	}
	return err
}

// policy returns the policy of one document, which has each pattern in one of two forms.
func (f policyFile) policy() (p types.Policy, err error) {
	p, none := f.Policy, secret.Pattern{}
	if p.SPIFFEID != none && f.SPIFFEIDPattern != "" || p.Path != none && f.PathPattern != "" {
		return p, usageErrorf("a pattern is given twice: use spiffeId or spiffeidPattern, and path or pathPattern")
	}
	if p.SPIFFEID == none {
		if p.SPIFFEID, err = parsePattern("spiffeid-pattern", f.SPIFFEIDPattern); err != nil {
			return p, err
		}
	}
	if p.Path == none {
		p.Path, err = parsePattern("path-pattern", f.PathPattern)
	}
	return p, err
}

// putPolicies puts the policies one after the other. The document that it prints has the index of the last.
func putPolicies(c *cli.Context, ctx context.Context, cl *client.Client, policies ...types.Policy) (err error) {
	var response types.ChangeResponse
	for i, p := range policies {
		if response, err = cl.PutPolicy(ctx, p); err != nil && len(policies) > 1 {
			return fmt.Errorf("policy %q: %w; %d of %d policies were applied before it", p.Name, err, i, len(policies))
		} else if err != nil {
			return err
		}
	}
	return printResult(c, response, func(io.Writer) {
		for _, p := range policies {
			fmt.Fprintf(c.App.ErrWriter, "policy %s is in force\n", p.Name)
		}
	})
}

func getPolicy(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	p, err := cl.GetPolicy(ctx, c.Args().First())
	if err != nil {
		return err
	}
	return printResult(c, p, func(w io.Writer) {
		printTable(w, []string{"name:", p.Name}, []string{"SPIFFE ids:", formatPattern(p.SPIFFEID)},
			[]string{"paths:", formatPattern(p.Path)},
			[]string{"permissions:", strings.Join(p.Permissions, ",")}, []string{"created:", formatTime(*p.Created)},
			[]string{"updated:", formatTime(*p.Updated)})
	})
}

func listPolicies(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	list, err := cl.ListPolicies(ctx)
	if err != nil {
		return err
	}
	return printResult(c, types.PoliciesResponse{Policies: list}, func(w io.Writer) { printPolicies(w, list) })
}

func printPolicies(w io.Writer, list []types.Policy) {
	rows := [][]string{{"NAME", "SPIFFE IDS", "PATHS", "PERMISSIONS"}}
	for _, p := range list {
		rows = append(rows, []string{
			p.Name, formatPattern(p.SPIFFEID), formatPattern(p.Path), strings.Join(p.Permissions, ","),
		})
	}
	printTable(w, rows...)
}

func deletePolicy(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	if err := confirmIrreversible(c, fmt.Sprintf("Delete the policy %s?", c.Args().First())); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.DeletePolicy(ctx, c.Args().First())
	if secret.CodeOf(err) == secret.CodeNotFound { // it may have been applied in S3's format
		if parts, _ := listAppliedPolicyNames(ctx, cl, c.Args().First()); len(parts) > 0 {
			response, err = deleteAppliedPolicies(ctx, cl, parts)
		}
	}
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "policy %s is deleted\n", c.Args().First())
	})
}

func formatPattern(p secret.Pattern) string { return string(p.Kind) + ":" + p.Text }
