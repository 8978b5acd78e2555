package s3api

import (
	"cmp"
	"crypto/tls"
	"encoding/xml"
	"errors"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/utils"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// conditionValues returns the values of a key in the conditions of a policy. It gets the key in lower case. If it
// cannot find them out, it sets c.conditionErr.
func (c *authorizedRequest) conditionValues(key string) []string {
	switch name, tag, _ := strings.Cut(key, "/"); name {
	case "s3:existingobjecttag":
		return tagValues(c.existingObjectTags(), tag)
	case "s3:requestobjecttag":
		return tagValues(c.requestedTags(), tag)
	case "s3:requestobjecttagkeys":
		return slices.Collect(maps.Keys(c.requestedTags()))
	case "s3:prefix", "s3:delimiter", "s3:max-keys":
		if param := strings.TrimPrefix(name, "s3:"); c.objectKey == "" && c.httpCtx.QueryArgs().Has(param) {
			return []string{queryParam(c.httpCtx, param)}
		}
		return nil
	}
	if value := cmp.Or(c.callerConditionValue(key), c.requestConditionValue(key)); value != "" {
		return []string{value}
	}
	return nil
}

// callerConditionValue returns the value of a key about the caller and its connection, or "".
func (c *authorizedRequest) callerConditionValue(key string) string {
	switch key {
	case "aws:sourceip":
		return c.httpCtx.RemoteIP().String()
	case "aws:securetransport":
		return "true"
	case "aws:currenttime":
		return time.Now().UTC().Format(time.RFC3339)
	case "aws:epochtime":
		return strconv.FormatInt(time.Now().Unix(), 10)
	case "aws:useragent":
		return string(c.httpCtx.UserAgent())
	case "aws:referer":
		return string(c.httpCtx.Referer())
	case "aws:username", "aws:userid":
		return c.caller.Name()
	case "aws:principalaccount":
		return c.caller.Tenant
	case "aws:resourceaccount", "s3:resourceaccount":
		return c.bucket.Tenant
	case "s3:signatureversion":
		return "AWS4-HMAC-SHA256"
	case "s3:authtype":
		authType, _ := c.authTypeAndDate()
		return authType
	case "s3:signatureage":
		_, date := c.authTypeAndDate()
		signed, _ := time.Parse("20060102T150405Z", date) // the library has checked it
		return strconv.FormatInt(time.Since(signed).Milliseconds(), 10)
	case "s3:tlsversion":
		if state := c.httpCtx.TLSConnectionState(); state != nil {
			return strings.TrimPrefix(tls.VersionName(state.Version), "TLS ")
		}
	}
	return ""
}

// authTypeAndDate returns where the request has its signature, in S3's words, and the date of that signature.
func (c *authorizedRequest) authTypeAndDate() (authType, date string) {
	switch presigned, isPresigned := c.httpCtx.UserValue(presignedDateContextKey{}).(string); {
	case postFormFieldsOf(c.httpCtx) != nil:
		return "POST", c.header("x-amz-date")
	case isPresigned:
		return "REST-QUERY-STRING", presigned
	}
	return "REST-HEADER", cmp.Or(c.header("x-amz-date"), c.header("date"))
}

// requestConditionValue returns the value of a key about what the request asks for, or "". Each value has one spelling,
// so that no other spelling escapes a Deny.
func (c *authorizedRequest) requestConditionValue(key string) string {
	switch name := strings.TrimPrefix(key, "s3:"); name {
	case "versionid":
		return c.versionID
	case "if-match", "if-none-match":
		return unquoteETag(c.header(name))
	case "objectcreationoperation": // false for the steps of an upload that cannot have a condition
		args := c.httpCtx.QueryArgs()
		return strconv.FormatBool(!args.Has("uploads") && !args.Has("partNumber"))
	case "x-amz-storage-class":
		return requestedStorageClass(c.headerOrInheritedHeader)
	case "x-amz-acl":
		return strings.ToLower(c.headerOrInheritedHeader(name))
	case "x-amz-server-side-encryption":
		if value := c.headerOrInheritedHeader(name); !strings.EqualFold(value, encryptionAlgorithm) {
			return value
		}
		return encryptionAlgorithm
	case "x-amz-copy-source":
		if bucket, key, _, err := c.parseCopySource(); err == nil {
			return c.caller.BucketNameSeenBy(c.bucket.Tenant, bucket) + "/" + key
		}
	case "object-lock-mode", "object-lock-legal-hold", "object-lock-retain-until-date":
		return c.objectLockSetting(name)
	case "object-lock-remaining-retention-days":
		if until, err := time.Parse(time.RFC3339, c.objectLockSetting("object-lock-retain-until-date")); err == nil {
			return strconv.Itoa(int(math.Ceil(time.Until(until).Hours() / 24)))
		}
	default:
		if strings.HasPrefix(name, "x-amz-") {
			return c.headerOrInheritedHeader(name)
		}
	}
	return ""
}

// objectLockSetting returns a setting from the body of PutObjectRetention or PutObjectLegalHold, or from a header.
func (c *authorizedRequest) objectLockSetting(name string) string {
	if selector := operationOf(c.httpCtx).selectorQueryParam; selector != "retention" && selector != "legal-hold" {
		return c.headerOrInheritedHeader("x-amz-" + name)
	}
	var body struct{ Mode, RetainUntilDate, Status string }
	if xml.Unmarshal(c.httpCtx.Request.Body(), &body) != nil {
		return "" // a GET has no body
	}
	return map[string]string{
		"object-lock-mode":              body.Mode,
		"object-lock-retain-until-date": body.RetainUntilDate,
		"object-lock-legal-hold":        body.Status,
	}[name]
}

// inheritedUploadHeaders are the headers that only the first request of an upload has, and that a policy can ask for.
var inheritedUploadHeaders = []string{
	"x-amz-acl", "x-amz-server-side-encryption", "x-amz-storage-class", "x-redundancy-class", "x-amz-tagging",
	"x-amz-website-redirect-location",
	"x-amz-object-lock-mode", "x-amz-object-lock-retain-until-date", "x-amz-object-lock-legal-hold",
}

// headerOrInheritedHeader is header, except that the later requests of an upload have the inheritedUploadHeaders of its
// first one. Otherwise a policy that demands one of them would refuse every part.
func (c *authorizedRequest) headerOrInheritedHeader(name string) string {
	if operationOf(c.httpCtx).selectorQueryParam != "uploadId" || !slices.Contains(inheritedUploadHeaders, name) {
		return c.header(name)
	}
	u, err := c.loadUploadOnce()
	if err != nil && !errors.Is(err, catalog.ErrNoUpload) {
		c.conditionLookupErr = err
	}
	return u.Meta.UploadHeaders[name]
}

func (c *authorizedRequest) existingObjectTags() map[string]string {
	if c.objectKey == "" {
		return nil
	}
	o, err := c.loadObjectOnce()
	if err != nil && !errors.Is(err, catalog.ErrNoObject) && !errors.Is(err, catalog.ErrNoVersion) {
		c.conditionLookupErr = err
	}
	return o.Meta.Tags
}

// requestedTags returns the tags that the request gives to an object. The operation refuses those that are malformed.
func (c *authorizedRequest) requestedTags() (tags map[string]string) {
	switch form := postFormFieldsOf(c.httpCtx); {
	case c.copySourceTags != nil:
		return c.copySourceTags
	case form != nil:
		query, _ := utils.ConvertTaggingXMLToQueryString([]byte(form["tagging"]))
		tags, _ = backend.ParseObjectTags(query)
	case operationOf(c.httpCtx).selectorQueryParam == "tagging":
		tags, _ = utils.ParseTagging(c.httpCtx.Request.Body(), utils.TagLimitObject)
	default:
		tags, _ = backend.ParseObjectTags(c.headerOrInheritedHeader("x-amz-tagging"))
	}
	return tags
}

// tagValues returns the values of a tag. As in all condition keys, the case of its name does not matter.
func tagValues(tags map[string]string, lowerName string) (values []string) {
	for name, value := range tags {
		if strings.ToLower(name) == lowerName {
			values = append(values, value)
		}
	}
	return values
}
