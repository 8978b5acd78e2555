package s3policy

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// CheckBucketPolicy returns an error if the gateway would refuse text as the policy of bucket. It adds
// S3's rules about resources and actions to those of Parse. If bucket is "", the first
// resource names it. The notes say what other stores would refuse or understand differently.
func CheckBucketPolicy(text []byte, bucket string) (notes []string, err error) {
	p, err := Parse(text)
	if err != nil {
		return nil, err
	}
	if text[0] != '{' {
		return nil, invalidErrorf(`the first byte of a policy must be "{"; remove the space before it`)
	}
	if json.Unmarshal(text, new(struct{ Statement []json.RawMessage })) != nil {
		return nil, invalidErrorf("Statement must be a list; put it between [ and ]")
	}
	if bucket == "" {
		bucket, _, _ = strings.Cut(p.statements[0].resources[0], "/")
		bucket = literalPrefix(bucket)
	}
	if p.version != currentLanguageVersion {
		notes = append(notes, fmt.Sprintf(`some stores need "Version": %q`, currentLanguageVersion))
	}
	isUsed := map[string]bool{}
	for _, s := range p.statements {
		if err := s.check(bucket); err != nil {
			return nil, s.wrapError(err)
		}
		if isUsed[s.name] {
			notes = append(notes, s.formatNote("AWS refuses two statements with the same Sid"))
		}
		isUsed[s.name] = true
		notes = append(notes, s.principalPortabilityNotes()...)
	}
	return notes, nil
}

func (s *statement) check(bucket string) error {
	if len(s.principals) > 1 && slices.Contains(s.principals, principal{everyCaller, "*"}) {
		return invalidErrorf(`the principal "*" must stand alone`)
	}
	var hasObjects, hasBucket bool
	for _, resource := range s.resources {
		name, _, isObject := strings.Cut(resource, "/")
		if bucket == "" || literalPrefix(name) != bucket {
			return invalidErrorf("the resource %q is not in the policy's bucket %q", resource, bucket)
		}
		hasObjects, hasBucket = hasObjects || isObject, hasBucket || !isObject
	}
	for _, action := range s.actions {
		isExact := slices.ContainsFunc(allActions, func(a string) bool { return matchesWildcard(action, a) })
		switch isOnObjects := matchesAnyAction(action, objectActions); {
		case !isExact || !strings.HasPrefix(action, "s3:"):
			return invalidErrorf(`write the action %q with "s3:" and S3's capitals`, action)
		case action == "s3:*":
		case isOnObjects && !hasObjects:
			return invalidErrorf("%s needs a resource such as %s%s/*", action, resourcePrefix, bucket)
		case !isOnObjects && !hasBucket:
			return invalidErrorf("%s needs the resource %s%s", action, resourcePrefix, bucket)
		}
	}
	for _, c := range s.conditions {
		if err := c.validateForActions(s.actions); err != nil {
			return err
		}
	}
	return nil
}

func (c condition) validateForActions(actions []string) error {
	fitting := []string{"*"} // patterns of the actions whose requests can have the key
	switch c.key {
	case "s3:prefix", "s3:delimiter", "s3:max-keys":
		fitting = []string{"s3:ListBucket", "s3:ListBucketVersions"}
	case "s3:versionid":
		fitting = []string{"s3:*ObjectVersion*"}
	case "s3:x-amz-storage-class",
		"s3:x-amz-server-side-encryption", "s3:x-amz-copy-source", "s3:x-amz-metadata-directive":
		fitting = []string{"s3:PutObject"}
	case "s3:x-amz-acl":
		fitting = []string{"s3:PutObject", "s3:Put*Acl"}
	case "aws:sourceip":
		if _, err := conditionOperators["IpAddress"](c.values); err != nil {
			return invalidErrorf("aws:SourceIp takes only addresses and networks")
		}
	}
	for _, action := range actions {
		isFitting := slices.ContainsFunc(fitting, func(p string) bool { return matchesWildcard(p, action) })
		if !isFitting && !hasWildcard(action) {
			return invalidErrorf(
				"the action %s does not support the condition key %s; move that action into a separate statement",
				action, c.key)
		}
	}
	return nil
}

var portabilityNoteByPrincipalKind = map[principalKind]string{
	principalByAccessKey: "AWS does not take an access key as a principal",
	principalByTenant:    "AWS needs an account number in place of the tenant",
	principalBySPIFFEID:  "other stores do not know SPIFFE ids",
}

// principalPortabilityNotes returns notes on the principals that other stores treat differently.
func (s *statement) principalPortabilityNotes() (notes []string) {
	for _, p := range s.principals {
		if p.kind != everyCaller {
			notes = append(notes, s.formatNote("%s: %s", portabilityNoteByPrincipalKind[p.kind], p.name))
		} else if s.effect == Allow {
			notes = append(notes, s.formatNote(`at other stores, "*" includes anonymous callers`))
		}
	}
	if s.principalsLackAWSWrapper && s.principals[0].kind != everyCaller {
		notes = append(notes, s.formatNote(`AWS needs principals written as {"AWS": …}`))
	}
	return notes
}

func (s *statement) formatNote(format string, args ...any) string {
	return "statement " + s.name + ": " + fmt.Sprintf(format, args...)
}

// literalPrefix returns the part of pattern before its first wildcard.
func literalPrefix(pattern string) string {
	return pattern[:strings.IndexAny(pattern+"*", "*?")]
}
