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
		"aws:currenttime", "aws:epochtime", "aws:principalaccount", "aws:referer",
		"aws:securetransport", "aws:sourceip", "aws:useragent", "aws:userid", "aws:username",
		"s3:delimiter", "s3:max-keys", "s3:prefix", "s3:versionid",
	}
	headerKeyPattern = regexp.MustCompile(`^s3:x-amz-[a-z0-9._-]+$`)
)

// CheckConditionKey returns an error unless a condition may name this key. Case does not matter.
func CheckConditionKey(key string) error {
	lower := strings.ToLower(key)
	if !slices.Contains(conditionKeys, lower) && !headerKeyPattern.MatchString(lower) {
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
	if opposite, ok := negatedOperators[c.operator]; ok {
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
