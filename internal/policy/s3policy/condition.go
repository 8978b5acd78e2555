package s3policy

import (
	"encoding/json"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// The condition keys that the gateway supplies, in lower case.
var (
	conditionKeys = []string{
		"aws:currenttime", "aws:epochtime", "aws:principalaccount", "aws:referer", "aws:resourceaccount",
		"aws:securetransport", "aws:sourceip", "aws:useragent", "aws:userid", "aws:username",
		"s3:authtype", "s3:resourceaccount", "s3:signatureage", "s3:signatureversion", "s3:tlsversion",
		"s3:delimiter", "s3:max-keys", "s3:prefix", "s3:versionid",
		"s3:if-match", "s3:if-none-match", "s3:objectcreationoperation", "s3:requestobjecttagkeys",
		"s3:object-lock-legal-hold", "s3:object-lock-mode", "s3:object-lock-remaining-retention-days",
		"s3:object-lock-retain-until-date",
		"s3:x-amz-acl", "s3:x-amz-content-sha256", "s3:x-amz-copy-source", "s3:x-amz-metadata-directive",
		"s3:x-amz-grant-full-control", "s3:x-amz-grant-read", "s3:x-amz-grant-read-acp", "s3:x-amz-grant-write",
		"s3:x-amz-grant-write-acp", "s3:x-amz-server-side-encryption", "s3:x-amz-server-side-encryption-aws-kms-key-id",
		"s3:x-amz-server-side-encryption-customer-algorithm", "s3:x-amz-storage-class",
		"s3:x-amz-website-redirect-location",
	}
	tagKeyPattern = regexp.MustCompile(`^s3:(existing|request)objecttag/.+$`)
)

// CheckConditionKey returns an error unless a condition may name this key. Case does not matter.
func CheckConditionKey(key string) error {
	lower := strings.ToLower(key)
	if !slices.Contains(conditionKeys, lower) && !tagKeyPattern.MatchString(lower) {
		return invalidErrorf("the condition key %q is unknown; docs/object-policies.md lists the known ones", key)
	}
	return nil
}

// condition is one operator applied to one key.
type condition struct {
	operator          string // the operator's name, without quantifier and IfExists
	key               string // the key in lower case
	values            []string
	match             matchFunc
	isNegated         bool
	hasForAllValues   bool // whether every value of the request must pass, and not only one
	hasIfExistsSuffix bool // whether the operator ends in IfExists
}

func parseConditions(raw json.RawMessage) ([]condition, error) {
	if raw == nil {
		return nil, nil
	}
	block, err := readObject("Condition", raw)
	if err != nil {
		return nil, err
	}
	var conditions []condition
	for _, name := range block.names() {
		c, compile, err := parseOperator(name)
		if err != nil {
			return nil, err
		}
		keys, err := readObject(name, block[name])
		if err != nil {
			return nil, err
		}
		if len(keys) == 0 {
			return nil, invalidErrorf("the condition operator %s names no condition key", name)
		}
		for _, key := range keys.names() {
			if err := c.parseValues(key, keys[key], compile); err != nil {
				return nil, err
			}
			conditions = append(conditions, c)
		}
	}
	return conditions, nil
}

// parseOperator reads a name such as ForAllValues:StringNotLikeIfExists.
func parseOperator(name string) (c condition, compile operatorCompiler, err error) {
	rest, isForAny := strings.CutPrefix(name, "ForAnyValue:")
	if !isForAny {
		rest, c.hasForAllValues = strings.CutPrefix(name, "ForAllValues:")
	}
	c.operator, c.hasIfExistsSuffix = strings.CutSuffix(rest, "IfExists")
	compile = conditionOperators[c.operator]
	if opposite, ok := positiveOperatorByNegated[c.operator]; ok {
		// Without a quantifier, a negated operator means that no value matches.
		compile, c.isNegated, c.hasForAllValues = conditionOperators[opposite], true, !isForAny
	}
	if compile == nil || c.operator == "Null" && name != "Null" {
		return c, nil, invalidErrorf("the condition operator %q is unknown", name)
	}
	return c, compile, nil
}

func (c *condition) parseValues(key string, raw json.RawMessage, compile operatorCompiler) (err error) {
	if err := CheckConditionKey(key); err != nil {
		return err
	}
	c.key = strings.ToLower(key)
	if c.values, err = readStrings(key, raw); err != nil {
		return err
	}
	for _, value := range c.values {
		if err := checkNoPolicyVariable(value); err != nil {
			return err
		}
	}
	if c.match, err = compile(c.values); err != nil {
		return invalidErrorf("%s on %s: %v", c.operator, key, err)
	}
	return nil
}

// isMet reports whether the request's values meet the condition. A value of the wrong form or size counts
// against the caller: it meets the condition of a Deny, and fails that of an Allow.
func (c condition) isMet(values []string, effect Effect) bool {
	if c.operator == "Null" {
		values = []string{strconv.FormatBool(len(values) == 0)}
	}
	if len(values) == 0 {
		return c.hasIfExistsSuffix || c.hasForAllValues
	}
	passed := 0
	for _, value := range values {
		if len(value) > maxConditionValueSize {
			return effect == Deny
		}
		isMatch, isReadable := c.match(value)
		if !isReadable {
			return effect == Deny
		}
		if isMatch != c.isNegated {
			passed++
		}
	}
	return passed == len(values) || passed > 0 && !c.hasForAllValues
}

// restrictsCallersOrNetworks reports whether only certain callers or networks can meet the condition.
func (c condition) restrictsCallersOrNetworks() bool {
	switch {
	case c.isNegated || c.hasIfExistsSuffix || c.hasForAllValues:
		return false
	case c.operator == "IpAddress":
		return c.key == "aws:sourceip" && !slices.ContainsFunc(c.values, func(value string) bool {
			network, _ := parseNetwork(value) // Parse has checked it
			return network.Bits() < 8
		})
	}
	return c.operator == "StringEquals" &&
		slices.Contains([]string{"aws:principalaccount", "aws:userid", "aws:username"}, c.key)
}
