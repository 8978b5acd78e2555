package s3api

import (
	"bytes"
	"crypto/md5"
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
)

// allowList names the parts of a request that are honored. In its text, spaces separate the names. "name*" stands
// for all names with that prefix, "name+" may be repeated, and "name=a|b" has only these values, in any case.
type allowList map[string]allowListEntry

type allowListEntry struct {
	allowedValues []string // nil if the operation checks the value
	isRepeatable  bool
}

func newAllowList(text string) allowList {
	list := allowList{}
	for entry := range strings.FieldsSeq(text) {
		var part allowListEntry
		name, values, hasValues := strings.Cut(entry, "=")
		if hasValues {
			part.allowedValues = strings.Split(values, "|")
		}
		name, part.isRepeatable = strings.CutSuffix(name, "+")
		list[name] = part
	}
	return list
}

func (l allowList) find(name string) (allowListEntry, bool) {
	if part, ok := l[name]; ok {
		return part, true
	}
	for pattern, part := range l {
		if prefix, ok := strings.CutSuffix(pattern, "*"); ok && strings.HasPrefix(name, prefix) {
			return part, true
		}
	}
	return allowListEntry{}, false
}

// check returns a refusal unless the list allows a part. kind is its kind for messages, and seen collects the names.
func (l allowList) check(kind, name, value string, seen map[string]bool) error {
	part, ok := l.find(name)
	switch {
	case !ok:
		return notImplemented(kind, name, "is not supported in this operation")
	case part.allowedValues != nil &&
		!slices.ContainsFunc(part.allowedValues, func(v string) bool { return strings.EqualFold(v, value) }):
		return notImplemented(kind, name, fmt.Sprintf("is supported only with the values %q", part.allowedValues))
	case seen[name] && !part.isRepeatable:
		return badRequest("InvalidArgument", describeRequestItem(kind, name)+" is repeated.")
	}
	seen[name] = true
	return nil
}

func describeRequestItem(kind, name string) string {
	return "The " + kind + " " + escapeObjectKey(name[:min(len(name), 100)])
}

func notImplemented(kind, name, problem string) s3err.APIError {
	return s3err.APIError{
		Code:           "NotImplemented",
		Description:    describeRequestItem(kind, name) + " " + problem + ".",
		HTTPStatusCode: http.StatusNotImplemented,
	}
}

// Keys for what is kept with a request.
type (
	operationContextKey        struct{} // its *operation
	allowListCheckedContextKey struct{} // set once checkRequestAllowList has passed
)

func operationOf(r *fasthttp.RequestCtx) *operation {
	if op, ok := r.UserValue(operationContextKey{}).(*operation); ok {
		return op
	}
	return unknownOperation
}

// identifyOperation finds the operation of a request, and refuses the query parameters that it would ignore. It
// must run before the library, which chooses its controller by these parameters.
func identifyOperation(r *fasthttp.RequestCtx, t requestTarget) error {
	if r.IsOptions() { // a browser's question has the parameters of the request that it is about
		return nil
	}
	op, seen := findOperation(r, t), map[string]bool{}
	r.SetUserValue(operationContextKey{}, op)
	canBeSignedForm := isPostFormUpload(r, t) && len(r.Request.Header.Peek("X-Amz-Copy-Source")) == 0
	if r.UserValue(string(utils.ContextKeyAuthenticated)) == nil && !canBeSignedForm {
		return nil // every route refuses it, in S3's words
	}
	for key, value := range r.QueryArgs().All() {
		var refusal error
		name, lower := string(key), strings.ToLower(string(key))
		switch {
		case strings.HasPrefix(lower, "x-") && !isOperationHeader(lower): // S3 leaves these names to its users
		case name == "versionId" && len(value) == 0 && r.IsDelete(): // the library would delete the latest version
			refusal = s3err.GetInvalidArgumentErr(s3err.InvalidArgVersionId, "")
		default:
			refusal = op.allowedParams.check("query parameter", name, string(value), seen)
		}
		if refusal != nil {
			return refusal
		}
	}
	return nil
}

// operationHeaderPrefixes begin the headers that ask something of an operation. Other headers belong to HTTP or to
// proxies, or are stored with an object.
var operationHeaderPrefixes = []string{
	"x-amz-", "if-", "range", "content-range",
	"x-redundancy-", "x-region-lock", "x-encrypted-", "x-encryption-", "x-key-",
}

// isOperationHeader reports whether a header, named in lower case, must be honored or refused.
func isOperationHeader(name string) bool {
	return slices.ContainsFunc(operationHeaderPrefixes, func(prefix string) bool {
		return strings.HasPrefix(name, prefix)
	})
}

// checkRequestAllowList refuses the headers, form fields and XML elements that the request's operation would ignore.
func checkRequestAllowList(r *fasthttp.RequestCtx) error {
	if r.UserValue(allowListCheckedContextKey{}) != nil {
		return nil
	}
	op, seen := operationOf(r), map[string]bool{}
	for key, value := range r.Request.Header.All() {
		if name := strings.ToLower(string(key)); isOperationHeader(name) {
			if err := checkAllowedValue(op.allowedHeaders, "header", name, string(value), seen); err != nil {
				return err
			}
		}
	}
	for name, value := range postFormFieldsOf(r) {
		if err := checkAllowedValue(allowedFormFields, "form field", name, value, map[string]bool{}); err != nil {
			return err
		}
	}
	if err := checkBodyAllowed(r, op); err != nil {
		return err
	}
	r.SetUserValue(allowListCheckedContextKey{}, true)
	return nil
}

// neverEmptyHeaders name a source, a condition or a protection. Without it a request would do something else, so an
// empty value is refused. Any other empty header counts as absent, because clients send those for unset options.
var neverEmptyHeaders = newAllowList(`if-match if-none-match if-range if-unmodified-since x-amz-if-* x-amz-copy-source*
	x-amz-expected-bucket-owner x-amz-source-expected-bucket-owner x-amz-object-lock-* x-amz-bucket-object-lock-enabled
	x-amz-mp-object-size x-amz-write-offset-bytes content-range x-region-lock`)

// checkAllowedValue is allowList.check, and also refuses the values that the library would treat as absent.
func checkAllowedValue(list allowList, kind, name, value string, seen map[string]bool) error {
	if value == "" {
		if _, isRefused := neverEmptyHeaders.find(name); isRefused {
			return badRequest("InvalidArgument", describeRequestItem(kind, name)+" is empty.")
		}
		return nil
	}
	if refusal := list.check(kind, name, value, seen); refusal != nil {
		return refusal
	}
	isReadable := true
	switch name {
	case "if-match", "if-none-match", "x-amz-copy-source-if-match", "x-amz-copy-source-if-none-match":
		isReadable = unquoteETag(value) != ""
	case "x-amz-if-match-last-modified-time":
		if isReadable = isDate(value); isReadable && utils.ParsePreconditionDateHeader(value) == nil {
			return s3err.GetAPIError(s3err.ErrPreconditionFailed) // the time is in the future
		}
	case "if-unmodified-since", "x-amz-if-match-initiated-time",
		"x-amz-copy-source-if-modified-since", "x-amz-copy-source-if-unmodified-since":
		isReadable = isDate(value)
	case "x-amz-if-match-size", "x-amz-max-parts", "x-amz-part-number-marker":
		_, err := strconv.ParseUint(value, 10, 63)
		isReadable = err == nil
	}
	if !isReadable {
		return badRequest("InvalidArgument", describeRequestItem(kind, name)+" has a value of the wrong form.")
	}
	return nil
}

func isDate(text string) bool {
	_, notHTTP := time.Parse(time.RFC1123, text)
	_, notISO := time.Parse(time.RFC3339, text)
	return notHTTP == nil || notISO == nil
}

func checkBodyAllowed(r *fasthttp.RequestCtx, op *operation) error {
	switch {
	case op.hasNonXMLBody || r.Request.Header.ContentLength() <= 0:
		return nil
	case op.allowedElementsSpec == "":
		return notImplemented("request", "body", "is not supported in this operation")
	}
	if want := r.Request.Header.Peek("Content-Md5"); len(want) > 0 { // the library checks it only in some operations
		if sum := md5.Sum(r.Request.Body()); base64.StdEncoding.EncodeToString(sum[:]) != string(want) {
			return badRequest("BadDigest", "The header Content-MD5 does not match the body.")
		}
	}
	return checkXMLElementsAllowed(r.Request.Body(), op.allowedElements)
}

type xmlElement struct {
	name, text   string
	seenChildren map[string]bool
}

// checkElement is check for an element that has ended.
func (l allowList) checkElement(closed, parent xmlElement) error {
	if closed.text != "" && l.hasChildren(closed.name) { // <Filter>logs/</Filter> would select all objects
		return errMalformedXML
	}
	return l.check("XML element", parent.name+"/"+closed.name, closed.text, parent.seenChildren)
}

// checkXMLElementsAllowed refuses a document with an element that is not in the list, or with an attribute.
func checkXMLElementsAllowed(document []byte, list allowList) error {
	var open []xmlElement
	hasRoot := false
	for decoder := xml.NewDecoder(bytes.NewReader(document)); ; {
		token, err := decoder.Token()
		if err == io.EOF && hasRoot {
			return nil
		} else if err != nil {
			return errMalformedXML
		}
		switch last := len(open) - 1; token := token.(type) {
		case xml.StartElement:
			name := token.Name.Local
			if last < 0 && hasRoot {
				return errMalformedXML
			} else if last < 0 {
				name, hasRoot = "", true
			} else if _, ok := list[open[last].name+"/"+name]; !ok {
				return notImplemented("XML element", name, "is not supported in this place")
			}
			if i := slices.IndexFunc(token.Attr, isDataAttribute); i >= 0 {
				return notImplemented("XML attribute", token.Attr[i].Name.Local, "is not supported")
			}
			open = append(open, xmlElement{name: name, seenChildren: map[string]bool{}})
		case xml.CharData:
			if text := bytes.TrimSpace(token); last >= 0 && len(open[last].text) < maxObjectKeyLength {
				open[last].text += string(text)
			}
		case xml.EndElement:
			if last > 0 {
				if refusal := list.checkElement(open[last], open[last-1]); refusal != nil {
					return refusal
				}
			}
			open = open[:last]
		}
	}
}

// isDataAttribute reports whether an attribute is more than the declaration of a namespace.
func isDataAttribute(a xml.Attr) bool {
	return a.Name.Space != "xmlns" && a.Name != xml.Name{Local: "xmlns"}
}

func (l allowList) hasChildren(element string) bool {
	for name := range l {
		if parent, _, _ := strings.Cut(name, "/"); parent == element {
			return true
		}
	}
	return false
}
