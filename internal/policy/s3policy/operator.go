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
type test func(value string) (isMatch, isReadable bool)

// A compiler checks the values of a condition, and returns their test.
type compiler func(wanted []string) (test, error)

// operators follows AWS's "IAM JSON policy elements: Condition operators".
var operators = map[string]compiler{
	"StringEquals":             comparing(asText, asText, isEqual),
	"StringEqualsIgnoreCase":   comparing(asText, asText, strings.EqualFold),
	"StringLike":               comparing(asText, asText, isLike),
	"NumericEquals":            ordering(asNumber, cmp.Compare, equal),
	"NumericLessThan":          ordering(asNumber, cmp.Compare, less),
	"NumericLessThanEquals":    ordering(asNumber, cmp.Compare, less, equal),
	"NumericGreaterThan":       ordering(asNumber, cmp.Compare, greater),
	"NumericGreaterThanEquals": ordering(asNumber, cmp.Compare, greater, equal),
	"DateEquals":               ordering(asTime, time.Time.Compare, equal),
	"DateLessThan":             ordering(asTime, time.Time.Compare, less),
	"DateLessThanEquals":       ordering(asTime, time.Time.Compare, less, equal),
	"DateGreaterThan":          ordering(asTime, time.Time.Compare, greater),
	"DateGreaterThanEquals":    ordering(asTime, time.Time.Compare, greater, equal),
	"Bool":                     comparing(asBool, asBool, isEqual),
	"Null":                     comparing(asBool, asBool, isEqual),
	"BinaryEquals":             comparing(asBinary, asBinary, isEqual),
	"IpAddress":                comparing(asNetwork, asAddress, netip.Prefix.Contains),
	"ArnEquals":                comparing(asARN, asARN, isLikeARN),
	"ArnLike":                  comparing(asARN, asARN, isLikeARN),
}

// negations maps each negated operator to its opposite.
var negations = map[string]string{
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
const less, equal, greater = -1, 0, 1

// A reader converts a text, and reports whether the text has the right form.
type reader[T any] func(string) (T, bool)

func comparing[W, V any](asWanted reader[W], asValue reader[V], isMatch func(W, V) bool) compiler {
	return func(texts []string) (test, error) {
		var wanted []W
		for _, text := range texts {
			w, ok := asWanted(text)
			if !ok {
				return nil, invalid("%q does not have the form that the operator needs", text)
			}
			wanted = append(wanted, w)
		}
		return func(text string) (bool, bool) {
			v, ok := asValue(text)
			return ok && slices.ContainsFunc(wanted, func(w W) bool { return isMatch(w, v) }), ok
		}, nil
	}
}

func ordering[T any](read reader[T], compare func(T, T) int, results ...int) compiler {
	return comparing(read, read, func(wanted, value T) bool {
		return slices.Contains(results, compare(value, wanted))
	})
}

func isEqual[T comparable](a, b T) bool { return a == b }

func isLikeARN(pattern, arn []string) bool { return slices.EqualFunc(pattern, arn, isLike) }

func asText(text string) (string, bool) { return text, true }

func asNumber(text string) (float64, bool) {
	n, err := strconv.ParseFloat(text, 64)
	return n, err == nil && !math.IsNaN(n) && !math.IsInf(n, 0)
}

// asTime reads ISO 8601, or seconds since 1970.
func asTime(text string) (time.Time, bool) {
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04Z07:00", time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, true
		}
	}
	seconds, err := strconv.ParseInt(text, 10, 48) // more bits could overflow a Time
	return time.Unix(seconds, 0), err == nil
}

func asBool(text string) (bool, bool) {
	isTrue := strings.EqualFold(text, "true")
	return isTrue, isTrue || strings.EqualFold(text, "false")
}

func asBinary(text string) (string, bool) {
	decoded, err := base64.StdEncoding.DecodeString(text)
	return string(decoded), err == nil
}

// asAddress treats ::ffff:10.0.0.1 as 10.0.0.1, so that neither spelling escapes a Deny.
func asAddress(text string) (netip.Addr, bool) {
	address, err := netip.ParseAddr(text)
	return address.Unmap().WithZone(""), err == nil
}

func asNetwork(text string) (netip.Prefix, bool) {
	if address, ok := asAddress(text); ok {
		return netip.PrefixFrom(address, address.BitLen()), true
	}
	network, err := netip.ParsePrefix(text)
	return network, err == nil && !network.Addr().Is4In6()
}

// asARN splits an ARN into its six parts. A wildcard matches within one part.
func asARN(text string) ([]string, bool) {
	parts := strings.SplitN(text, ":", 6)
	return parts, len(parts) == 6
}
