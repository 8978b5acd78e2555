package s3policy

import (
	"strings"
	"testing"
)

func conditionJSON(operator, key, value string) string {
	return `,"Condition":{"` + operator + `":{"` + key + `":"` + value + `"}}`
}

func TestCheckRejectsWhatTheGatewayRejects(t *testing.T) {
	get := func(more string) string { return policyText(statementText("Deny", "*", "s3:GetObject", "b/*", more)) }
	for want, text := range map[string]string{
		"first byte":     " " + get(""),
		"must be a list": `{"Statement":` + statementText("Deny", "*", "s3:*", "b") + `}`,
		"stand alone":    strings.Replace(get(""), `"*"`, `["*","a"]`, 1),
		"policy's bucket": policyText(statementText("Deny", "*", "s3:*", "b"),
			statementText("Deny", "*", "s3:*", "bb")),
		"capitals":                   policyText(statementText("Deny", "*", "s3:getobject", "b/*")),
		"needs a resource":           policyText(statementText("Deny", "*", "s3:Get*", "b")),
		"needs the resource":         policyText(statementText("Deny", "*", "s3:ListBucket", "b/*")),
		"condition key s3:prefix":    get(conditionJSON("StringLike", "s3:prefix", "a")),
		"condition key s3:versionid": get(conditionJSON("StringLike", "s3:VersionId", "a")),
		"only addresses":             get(conditionJSON("Null", "aws:SourceIp", "true")),
		"is unknown":                 get(conditionJSON("Null", "s3:x-amz-storageclass", "true")),
	} {
		if _, err := CheckBucketPolicy([]byte(text), ""); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
	if notes, err := CheckBucketPolicy([]byte(get("")), "b"); err != nil || notes != nil {
		t.Errorf("a portable policy: %q, %v", notes, err)
	}
}

func TestMakeGrantsOnlyItsKindBelowItsPrefix(t *testing.T) {
	for kind, want := range map[string]string{
		"read-only":   "s3:GetObject s3:ListBucket",
		"upload-only": "s3:PutObject",
		"share":       "s3:GetObject s3:ListBucket s3:PutObject s3:DeleteObject",
	} {
		text, err := FromTemplate(kind, "photos", "in/", "laptop")
		if err != nil {
			t.Fatal(err)
		}
		p, _ := Parse(text)
		for _, action := range append(actionsFromVerbsAndNouns("Get Put Delete", "Object BucketPolicy"),
			"s3:ListBucket") {
			for _, key := range []string{"in/a", "inner"} {
				r := Request{
					AccessKeyID:     "laptop",
					Action:          action,
					Bucket:          "photos",
					ConditionValues: func(string) []string { return []string{key} },
				}
				if strings.HasSuffix(action, "Object") {
					r.ObjectKey = key
				}
				if got := p.Decide(r); (got.Effect == Allow) != (key == "in/a" && strings.Contains(want, action)) {
					t.Errorf("%s: %s on %s: %v", kind, action, key, got)
				}
			}
		}
	}
	for _, prefix := range []string{"a*", "/a", "${a}"} {
		if _, err := FromTemplate("share", "photos", prefix, "laptop"); err == nil {
			t.Errorf("the prefix %q was accepted", prefix)
		}
	}
}

func TestAPolicyIsPublicUnlessItNamesCallers(t *testing.T) {
	for condition, want := range map[string]bool{
		"": true,
		conditionJSON("StringEquals", "aws:PrincipalAccount", "acme"):    false,
		conditionJSON("StringNotEquals", "aws:PrincipalAccount", "acme"): true,
		conditionJSON("IpAddress", "aws:SourceIp", "10.0.0.0/8"):         false,
		conditionJSON("IpAddress", "aws:SourceIp", "0.0.0.0/0"):          true,
		conditionJSON("StringEquals", "s3:ExistingObjectTag/Team", "a"):  true,
	} {
		if got := parse(t, statementText("Allow", "*", "s3:GetObject", "b/*", condition)).IsPublic(); got != want {
			t.Errorf("%s: public is %v", condition, got)
		}
	}
}
