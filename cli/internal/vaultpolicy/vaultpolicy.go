// Package vaultpolicy translates ACL policies of Vault into policies of a cluster.
//
// A translation grants no more than the original, except for the widenings that the caller allows. In Vault, the most
// specific rule for a path decides, and it can take rights away. In a cluster, policies only add rights. So a right is
// translated only if Vault grants it on every path of the rule, whichever other policies the same identity may have.
package vaultpolicy

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// Input is what Translate works on.
type Input struct {
	// Policies are the texts of Vault's policies, in HCL or JSON, by name.
	Policies map[string]string
	// Identities are the patterns of the SPIFFE ids that get a policy, by its name.
	Identities map[string][]secret.Pattern
	// Mounts are the KV engines whose rules are translated.
	Mounts []Mount
	// AllowWiderRead accepts that "read" includes the metadata and the earlier versions.
	AllowWiderRead bool
	// AllowWiderWrite accepts that "write" includes deleting, destroying, purging and changing the metadata.
	AllowWiderWrite bool
}

// Mount is a KV engine and the folder with its secrets. Neither name has a slash at its end.
type Mount struct {
	Path      string
	Folder    string // empty for the whole tree
	KVVersion int    // 1 or 2
}

// Result is a translation.
type Result struct {
	Policies []types.Policy `json:"policies"`
	Widened  []Finding      `json:"widened"`  // rules whose translation grants more
	Problems []Finding      `json:"problems"` // policies, rules and parts of rules that are not translated
}

// Finding is a statement about a rule of Vault, or about a whole policy.
type Finding struct {
	Policy string `json:"policy"`
	Path   string `json:"path,omitempty"`
	Reason string `json:"reason"`
}

// access is a capability on an endpoint of a KV engine. Version 1 has only the endpoint "".
type access struct{ endpoint, capability string }

// permission says what a permission of a cluster stands for in Vault.
type permission struct {
	name     string
	required []access // no translation without all of these
	included []access // a translation without all of these is wider
	implied  []access // these give nothing that the required ones do not give
}

var permissionsByKVVersion = map[int][]permission{
	1: {
		{name: "read", required: []access{{"", "read"}}},
		{
			"write", []access{{"", "create"}, {"", "update"}}, []access{{"", "delete"}}, []access{{"", "patch"}},
		},
		{name: "list", required: []access{{"", "list"}}},
	},
	2: {
		{"read", []access{{"/data", "read"}}, []access{{"/metadata", "read"}}, []access{{"/subkeys", "read"}}},
		{"write", []access{{"/data", "create"}, {"/data", "update"}}, []access{
			{"/data", "delete"},
			{"/delete", "update"},
			{"/undelete", "update"},
			{"/destroy", "update"},
			{"/metadata", "create"},
			{"/metadata", "update"},
			{"/metadata", "delete"},
		}, []access{{"/data", "patch"}, {"/metadata", "patch"}}},
		{name: "list", required: []access{{"/metadata", "list"}}},
	},
}

// Translate translates the policies that have identities. It returns an error if the input is inconsistent, or if one
// of these policies cannot be parsed: it might take rights from the others.
func Translate(in Input) (Result, error) {
	result := Result{Policies: []types.Policy{}, Widened: []Finding{}, Problems: []Finding{}}
	if err := in.check(); err != nil {
		return result, err
	}
	rules := map[string][]*rule{}
	names := slices.Sorted(maps.Keys(in.Policies))
	for _, name := range names {
		if len(in.Identities[name]) == 0 && name == "default-ceiling" { // built in since Vault 2
			continue
		}
		if len(in.Identities[name]) == 0 && name != "default" {
			result.Problems = append(result.Problems, Finding{Policy: name, Reason: "no --map gives it to an identity"})
			continue
		}
		var err error
		if rules[name], err = parseRules(name, in.Policies[name]); err != nil {
			return result, fmt.Errorf("policy %q: %w", name, err)
		}
	}
	for _, name := range names {
		for _, id := range in.Identities[name] {
			t := translation{Input: in, result: &result, id: id, own: rules[name]}
			for _, other := range names { // nearly every token has the policy "default"
				if other == "default" || slices.ContainsFunc(in.Identities[other], t.mayShareIdentity) {
					t.related = append(t.related, rules[other]...)
				}
			}
			for _, r := range t.own {
				t.translateRule(r)
			}
		}
	}
	return result, nil
}

func (in Input) check() error {
	for name, ids := range in.Identities {
		if _, ok := in.Policies[name]; !ok {
			return fmt.Errorf("there is no policy %q with rules in Vault; see 'vault policy list'", name)
		}
		for _, id := range ids {
			if err := validate("p", id, secret.Pattern{Kind: secret.Exact, Text: "p"}); err != nil {
				return fmt.Errorf("the identity of %q: %w", name, err)
			}
		}
	}
	for i, a := range in.Mounts {
		for j, b := range in.Mounts {
			if i != j && (a.Folder == "" || strings.HasPrefix(b.Folder+"/", a.Folder+"/")) {
				return fmt.Errorf("the folder of %q is within that of %q, so rights on one would reach the other",
					b.Path, a.Path)
			}
		}
	}
	return nil
}

func validate(name string, id, path secret.Pattern) error {
	_, err := policy.Validate(secret.Policy{Name: name, SPIFFEID: id, Path: path, Permissions: secret.Read})
	return err
}

// translation is the translation of one policy for one pattern of identities.
type translation struct {
	Input
	result  *Result
	id      secret.Pattern
	own     []*rule
	related []*rule // rules of all policies that one of these identities may have, own among them
}

// mayShareIdentity reports whether an id may match both other and t.id. In doubt it reports true.
func (t *translation) mayShareIdentity(other secret.Pattern) bool {
	ids := func(p secret.Pattern) pattern { // a superset, with a slash after each id
		switch p.Kind {
		case secret.Exact:
			return parsePattern(p.Text + "/")
		case secret.Prefix:
			return parsePattern(strings.TrimSuffix(p.Text, "/") + "/*")
		case secret.Glob:
			literal, _, _ := strings.Cut(p.Text, "*")
			return parsePattern(literal + "*")
		}
		return parsePattern("*")
	}
	return ids(t.id).overlaps(ids(other))
}

func addFinding(list *[]Finding, r *rule, reason string) {
	if f := (Finding{r.policy, r.path, reason}); !slices.Contains(*list, f) {
		*list = append(*list, f)
	}
}

func (t *translation) translateRule(r *rule) {
	problem := func(reason string) { addFinding(&t.result.Problems, r, reason) }
	switch {
	case r.isDeny():
		problem("a cluster has no deny rules; the rules that this one limits are left out")
	case r.isTemplate:
		problem("a cluster has no templates; write a policy for each identity")
	case r.constraint != "":
		problem("a cluster has nothing like " + r.constraint)
	default:
		isUsed := false
		for _, mount := range t.Mounts {
			for _, p := range permissionsByKVVersion[mount.KVVersion] {
				isUsed = t.translatePermission(r, mount, p) || isUsed
			}
		}
		isInOneMount := slices.ContainsFunc(t.Mounts, func(m Mount) bool {
			return strings.HasPrefix(r.path, m.Path+"/")
		})
		if !isUsed {
			problem("it grants nothing on the secrets of the chosen KV engines")
		} else if !isInOneMount {
			problem("only its rights on the chosen KV engines are translated")
		}
	}
}

// translatePermission translates the part of r that p stands for. It reports whether there is such a part.
func (t *translation) translatePermission(r *rule, mount Mount, p permission) (isUsed bool) {
	for _, a := range slices.Concat(p.required, p.included, p.implied) {
		names, ok := r.pattern.below(mount.Path + a.endpoint)
		if !ok && a.capability == "list" && r.path == mount.Path+a.endpoint { // a list ignores the slash at its end
			names, ok = parsePattern(""), true
		}
		if !ok || !r.grants(a.capability) {
			continue
		}
		isUsed = true
		if err := t.grant(r, mount, p, names); err != nil {
			addFinding(&t.result.Problems, r, fmt.Sprintf("%q is left out: %v", p.name, err))
		}
	}
	return isUsed
}

// grant adds the permission p on names to the result, or returns the reason against it.
func (t *translation) grant(r *rule, mount Mount, p permission, names pattern) (err error) {
	for _, a := range p.required {
		if err := t.checkGranted(names.inFolder(mount.Path+a.endpoint), a.capability); err != nil {
			return err
		}
	}
	if p.name == "list" {
		if names, err = t.listedNames(mount.Path+p.required[0].endpoint, names); err != nil {
			return err
		}
	}
	widening, err := t.findWidening(mount, p, names)
	if err != nil {
		return err
	}
	if err := t.addPolicy(r.policy, mount, names, p.name); err != nil {
		return err
	}
	if widening != "" {
		addFinding(&t.result.Widened, r, fmt.Sprintf("%q %s", p.name, widening))
	}
	return nil
}

// checkGranted returns an error unless Vault certainly grants the capability on all paths.
func (t *translation) checkGranted(paths pattern, capability string) error {
	err := fmt.Errorf("it needs %q on all of %q", capability, paths)
	for _, r := range t.own {
		if !r.isTemplate && r.grants(capability) && r.pattern.contains(paths) {
			if err = t.checkNotLimited(r, paths, capability); err == nil {
				break
			}
		}
	}
	return err
}

// checkNotLimited returns an error if another rule may take the capability that r grants from one of the paths.
func (t *translation) checkNotLimited(r *rule, paths pattern, capability string) error {
	for _, other := range t.related {
		if other.grants(capability) || !other.pattern.overlaps(paths) {
			continue
		}
		// Vault merges rules with the same path.
		priority := comparePriority(other.pattern, r.pattern)
		if other.isTemplate || priority > 0 || priority == 0 && (other.isDeny() || other.constraint != "") {
			return fmt.Errorf("the rule %q of the policy %q takes %q away, and a cluster has no exceptions",
				other.path, other.policy, capability)
		}
	}
	return nil
}

// listedNames returns the names that the lists of folders reveal. Vault's right is on folders, a cluster's on names.
func (t *translation) listedNames(endpoint string, folders pattern) (pattern, error) {
	path := folders.segments
	if last := len(path) - 1; path[last] == "" {
		path = path[:last]
	} else if folders.isPrefix || !folders.isExact() {
		path = []string{"+"}
	}
	if slices.Contains(path, "+") {
		return folders, errors.New("it would reveal names in the folder that has the wildcard")
	}
	// For a list, Vault also looks for rules without the slash at the end. Its releases differ in which it prefers.
	top := pattern{segments: path}.inFolder(endpoint)
	for _, other := range t.related {
		isLimit := other.path == top.String()+"/" || other.pattern.overlaps(top) && t.checkGranted(top, "list") != nil
		if isLimit && !other.grants("list") {
			return folders, fmt.Errorf("the rule %q of the policy %q may take it away", other.path, other.policy)
		}
	}
	if folders.isPrefix {
		return folders, nil
	}
	return pattern{segments: slices.Concat(path, []string{"+"})}, nil
}

// findWidening describes what p grants beyond Vault's rules. It returns an error if that is not allowed.
func (t *translation) findWidening(mount Mount, p permission, names pattern) (string, error) {
	var extras []string
	if mount.KVVersion == 1 && p.name == "read" {
		extras = []string{"the values that later writes replace"}
	}
	for _, a := range p.included {
		paths := names.inFolder(mount.Path + a.endpoint)
		if t.checkGranted(paths, a.capability) == nil {
			continue
		}
		for _, other := range t.related {
			if other.isDeny() && other.pattern.overlaps(paths) && !other.pattern.contains(names.inFolder(mount.Path+
				p.required[0].endpoint)) {
				return "", fmt.Errorf("it includes %q on %q, which the rule %q of the policy %q denies",
					a.capability, paths, other.path, other.policy)
			}
		}
		extras = append(extras, fmt.Sprintf("%s on %s", a.capability, paths))
	}
	if extras == nil {
		return "", nil
	}
	widening := "also grants " + strings.Join(extras, ", ")
	if p.name == "read" && !t.AllowWiderRead || p.name == "write" && !t.AllowWiderWrite {
		return "", fmt.Errorf("it %s; --allow-wider-%s accepts that", widening, p.name)
	}
	return widening, nil
}

var forbiddenInNameRegexp = regexp.MustCompile(`[^A-Za-z0-9_-]`)

// addPolicy adds a permission to the policy for these names. The name of that policy is the same in each run.
func (t *translation) addPolicy(vaultName string, mount Mount, names pattern, permission string) error {
	if strings.Contains(mount.Folder+strings.Join(names.segments, "/"), "*") {
		return errors.New("a * before the end of a path is no wildcard in Vault")
	}
	segments := slices.Clone(names.segments)
	for i, segment := range segments {
		if segment == "+" && !names.isOpenAt(i) {
			segments[i] = "*"
		}
	}
	path := secret.Pattern{
		Kind: secret.Glob,
		Text: strings.TrimPrefix(mount.Folder+"/", "/") + strings.Join(segments, "/"),
	}
	if names.isPrefix {
		path.Text += "**"
	} else if names.isExact() {
		path.Kind = secret.Exact
	}
	if literal, _, _ := strings.Cut(path.Text, "*"); secret.Path(literal).IsReserved() {
		return errors.New("paths below spike/system/ stand for rights on the cluster")
	}
	hash := sha256.Sum256(fmt.Appendf(nil, "%q %q %q", vaultName, t.id, path))
	name := fmt.Sprintf("vault-%.200s-%.6x", forbiddenInNameRegexp.ReplaceAllString(vaultName, "_"), hash)
	if err := validate(name, t.id, path); err != nil {
		return err
	}
	at := slices.IndexFunc(t.result.Policies, func(p types.Policy) bool { return p.Name == name })
	if at < 0 {
		at = len(t.result.Policies)
		t.result.Policies = append(t.result.Policies, types.Policy{Name: name, SPIFFEID: t.id, Path: path})
	}
	if p := &t.result.Policies[at]; !slices.Contains(p.Permissions, permission) {
		p.Permissions = append(p.Permissions, permission)
	}
	return nil
}
