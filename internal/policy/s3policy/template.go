package s3policy

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

var (
	readActions   = []string{"s3:GetObject", "s3:GetObjectVersion"}
	uploadActions = []string{"s3:PutObject", "s3:AbortMultipartUpload", "s3:ListMultipartUploadParts"}

	bucketNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]$`)
)

// actionsByTemplateKind has the actions on objects for each kind of policy that FromTemplate knows.
var actionsByTemplateKind = map[string]struct {
	sid     string
	actions []string
	canList bool
}{
	"read-only":   {"Read", readActions, true},
	"upload-only": {"Upload", uploadActions, false},
	"share":       {"Share", slices.Concat(readActions, uploadActions, []string{"s3:DeleteObject"}), true},
}

// statementJSON is a statement as FromTemplate prints it.
type statementJSON struct {
	Sid       string
	Effect    string
	Principal struct{ AWS []string }
	Action    []string
	Resource  string
	Condition map[string]map[string]string `json:",omitempty"`
}

// FromTemplate returns the text of a policy for the keys of a bucket that begin with prefix. The kind
// "read-only" reads and lists, "upload-only" only writes, and "share" does both and deletes.
func FromTemplate(kind, bucket, prefix string, principals ...string) ([]byte, error) {
	template, ok := actionsByTemplateKind[kind]
	switch {
	case !ok:
		return nil, invalidErrorf("the policy template %q is not one of read-only, upload-only, share", kind)
	case !bucketNamePattern.MatchString(bucket):
		return nil, invalidErrorf("%q is not the name of a bucket", bucket)
	case hasWildcard(prefix) || strings.HasPrefix(prefix, "/") || !utf8.ValidString(prefix):
		return nil, invalidErrorf(`a prefix is UTF-8 without "*", "?" and a leading "/", such as reports/`)
	}
	s := statementJSON{
		Sid:      template.sid,
		Effect:   "Allow",
		Action:   template.actions,
		Resource: resourcePrefix + bucket + "/" + prefix + "*",
	}
	for _, text := range principals {
		p, err := parsePrincipal(text)
		if err != nil {
			return nil, err
		}
		s.Principal.AWS = append(s.Principal.AWS, p.String())
	}
	statements := []statementJSON{s}
	if template.canList {
		s.Sid, s.Action, s.Resource = "List", []string{"s3:ListBucket"}, resourcePrefix+bucket
		if prefix != "" {
			s.Condition = map[string]map[string]string{"StringLike": {"s3:prefix": prefix + "*"}}
		}
		statements = append(statements, s)
	}
	text, err := json.MarshalIndent(struct {
		Version   string
		Statement []statementJSON
	}{currentLanguageVersion, statements}, "", "  ")
	if err != nil {
		return nil, err
	}
	text = append(text, '\n')
	if _, err := CheckBucketPolicy(text, bucket); err != nil {
		return nil, err
	}
	return text, nil
}
