package s3policy

import (
	"cmp"
	"encoding/base64"
	"math"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A test compares one value of a request with all values of a condition.
type matchFunc func(value string) (isMatch, isReadable bool)

// A compiler checks the values of a condition, and returns their test.
type operatorCompiler func(wanted []string) (matchFunc, error)

// conditionOperators follows AWS's "IAM JSON policy elements: Condition operators".
var conditionOperators = map[string]operatorCompiler{
	"StringEquals":             newComparisonOperator(parseText, parseText, isEqual),
	"StringEqualsIgnoreCase":   newComparisonOperator(parseText, parseText, strings.EqualFold),
	"StringLike":               newComparisonOperator(parseText, parseText, matchesWildcard),
	"NumericEquals":            newOrderingOperator(parseNumber, cmp.Compare, compareEqual),
	"NumericLessThan":          newOrderingOperator(parseNumber, cmp.Compare, compareLess),
	"NumericLessThanEquals":    newOrderingOperator(parseNumber, cmp.Compare, compareLess, compareEqual),
	"NumericGreaterThan":       newOrderingOperator(parseNumber, cmp.Compare, compareGreater),
	"NumericGreaterThanEquals": newOrderingOperator(parseNumber, cmp.Compare, compareGreater, compareEqual),
	"DateEquals":               newOrderingOperator(parseTime, time.Time.Compare, compareEqual),
	"DateLessThan":             newOrderingOperator(parseTime, time.Time.Compare, compareLess),
	"DateLessThanEquals":       newOrderingOperator(parseTime, time.Time.Compare, compareLess, compareEqual),
	"DateGreaterThan":          newOrderingOperator(parseTime, time.Time.Compare, compareGreater),
	"DateGreaterThanEquals":    newOrderingOperator(parseTime, time.Time.Compare, compareGreater, compareEqual),
	"Bool":                     newComparisonOperator(parseBool, parseBool, isEqual),
	"Null":                     newComparisonOperator(parseBool, parseBool, isEqual),
	"BinaryEquals":             newComparisonOperator(parseBinary, parseBinary, isEqual),
	"IpAddress":                newComparisonOperator(parseNetwork, parseAddress, netip.Prefix.Contains),
	"ArnEquals":                newComparisonOperator(parseARN, parseARN, matchesARN),
	"ArnLike":                  newComparisonOperator(parseARN, parseARN, matchesARN),
}

// positiveOperatorByNegated maps each negated operator to its opposite.
var positiveOperatorByNegated = map[string]string{
	"StringNotEquals":           "StringEquals",
	"StringNotEqualsIgnoreCase": "StringEqualsIgnoreCase",
	"StringNotLike":             "StringLike",
	"NumericNotEquals":          "NumericEquals",
	"DateNotEquals":             "DateEquals",
	"NotIpAddress":              "IpAddress",
	"ArnNotEquals":              "ArnEquals",
	"ArnNotLike":                "ArnLike",
}

// The results of comparing the request's value with the policy's.
const compareLess, compareEqual, compareGreater = -1, 0, 1

// A reader converts a text, and reports whether the text has the right form.
type valueParser[T any] func(string) (T, bool)

func newComparisonOperator[W, V any](
	parsePolicyValue valueParser[W], parseRequestValue valueParser[V], isMatch func(W, V) bool,
) operatorCompiler {
	return func(texts []string) (matchFunc, error) {
		var wanted []W
		for _, text := range texts {
			w, ok := parsePolicyValue(text)
			if !ok {
				return nil, invalidErrorf("the value %q does not have the form that the condition operator needs", text)
			}
			wanted = append(wanted, w)
		}
		return func(text string) (bool, bool) {
			v, ok := parseRequestValue(text)
			return ok && slices.ContainsFunc(wanted, func(w W) bool { return isMatch(w, v) }), ok
		}, nil
	}
}

func newOrderingOperator[T any](parse valueParser[T], compare func(T, T) int, acceptedResults ...int) operatorCompiler {
	return newComparisonOperator(parse, parse, func(wanted, value T) bool {
		return slices.Contains(acceptedResults, compare(value, wanted))
	})
}

func isEqual[T comparable](a, b T) bool { return a == b }

func matchesARN(pattern, arn []string) bool { return slices.EqualFunc(pattern, arn, matchesWildcard) }

func parseText(text string) (string, bool) { return text, true }

func parseNumber(text string) (float64, bool) {
	n, err := strconv.ParseFloat(text, 64)
	return n, err == nil && !math.IsNaN(n) && !math.IsInf(n, 0)
}

// parseTime reads ISO 8601, or seconds since 1970.
func parseTime(text string) (time.Time, bool) {
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04Z07:00", time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, true
		}
	}
	seconds, err := strconv.ParseInt(text, 10, 48) // more bits could overflow a Time
	return time.Unix(seconds, 0), err == nil
}

func parseBool(text string) (bool, bool) {
	isTrue := strings.EqualFold(text, "true")
	return isTrue, isTrue || strings.EqualFold(text, "false")
}

func parseBinary(text string) (string, bool) {
	decoded, err := base64.StdEncoding.DecodeString(text)
	return string(decoded), err == nil
}

// parseAddress treats ::ffff:10.0.0.1 as 10.0.0.1, so that neither spelling escapes a Deny.
func parseAddress(text string) (netip.Addr, bool) {
	address, err := netip.ParseAddr(text)
	return address.Unmap().WithZone(""), err == nil
}

func parseNetwork(text string) (netip.Prefix, bool) {
	if address, ok := parseAddress(text); ok {
		return netip.PrefixFrom(address, address.BitLen()), true
	}
	network, err := netip.ParsePrefix(text)
	return network, err == nil && !network.Addr().Is4In6()
}

// parseARN splits an ARN into its six parts. A wildcard matches within one part.
func parseARN(text string) ([]string, bool) {
	parts := strings.SplitN(text, ":", 6)
	return parts, len(parts) == 6
}
