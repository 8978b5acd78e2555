package cli

import (
	"context"
	"fmt"
	"io"
	"regexp"
	"slices"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
	"github.com/spike-ha/spike-ha/secret"
)

// s3PolicyRegexp recognizes a policy in S3's format, even one with a syntax error.
var s3PolicyRegexp = regexp.MustCompile(`(?s)^\s*\{.*"Statement"\s*:`)

// s3PolicyApplyResult is the document of "policy apply" for a file in S3's format.
type s3PolicyApplyResult struct {
	Policies        []types.Policy `json:"policies"`
	DeletedPolicies []string       `json:"deleted,omitempty"` // names of the previous edition's policies
	Notes           []string       `json:"notes,omitempty"`
}

// applyS3Policy puts the policies of the new edition, and then deletes those of previous ones.
// In this order, a right that both editions grant is never interrupted.
func applyS3Policy(c *cli.Context, dial clientDialer, text []byte) error {
	name := c.String("name")
	if name == "" {
		return usageErrorf("a policy in S3's format requires --name, by which a later version replaces it")
	}
	t, err := translateS3Policy(text, name)
	if err != nil {
		return hintedError{
			markLocalError(err), "nothing was changed; any previous version of the policy stays in force",
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	previous, err := listAppliedPolicyNames(ctx, cl, name)
	if err != nil {
		return err
	}
	incomplete := func(err error) error {
		return fmt.Errorf("%w; parts of both the old and the new policy may be in force: run the command again", err)
	}
	response := s3PolicyApplyResult{Policies: []types.Policy{}, DeletedPolicies: previous, Notes: t.IgnoredPartNotes}
	for _, part := range t.Policies {
		p := types.Policy{
			Name:        part.Name,
			SPIFFEID:    part.SPIFFEID,
			Path:        part.Path,
			Permissions: part.Permissions.Names(),
		}
		if _, err := cl.PutPolicy(ctx, p); err != nil {
			return incomplete(err)
		}
		response.Policies = append(response.Policies, p)
		response.DeletedPolicies = slices.DeleteFunc(response.DeletedPolicies,
			func(n string) bool { return n == p.Name })
	}
	if _, err := deleteAppliedPolicies(ctx, cl, response.DeletedPolicies); err != nil {
		return incomplete(err)
	}
	if len(t.Policies) == 0 {
		response.Notes = append(response.Notes, "the file grants nothing")
	}
	return printResult(c, response, func(w io.Writer) {
		printPolicies(w, response.Policies)
		for _, note := range response.Notes {
			fmt.Fprintln(c.App.ErrWriter, "Note:", note)
		}
		for _, part := range response.DeletedPolicies {
			fmt.Fprintf(c.App.ErrWriter, "policy %s of the previous version is deleted\n", part)
		}
	})
}

func translateS3Policy(text []byte, name string) (s3policy.Translation, error) {
	p, err := s3policy.Parse(text)
	if err != nil {
		return s3policy.Translation{}, err
	}
	return p.TranslateToSecretPolicies(name)
}

// listAppliedPolicyNames returns the names of the policies that were applied under name, in either format.
func listAppliedPolicyNames(ctx context.Context, cl *client.Client, name string) (parts []string, err error) {
	all, err := cl.ListPolicies(ctx)
	for _, p := range all {
		if p.Name == name || s3policy.IsTranslatedPolicyName(p.Name, name) {
			parts = append(parts, p.Name)
		}
	}
	return parts, err
}

func deleteAppliedPolicies(
	ctx context.Context, cl *client.Client, parts []string,
) (last types.ChangeResponse, err error) {
	for _, part := range parts {
		if last, err = cl.DeletePolicy(ctx, part); err != nil && secret.CodeOf(err) != secret.CodeNotFound {
			return last, err
		}
	}
	return last, nil
}
