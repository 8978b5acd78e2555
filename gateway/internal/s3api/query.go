package s3api

import (
	"slices"
	"strings"

	"github.com/valyala/fasthttp"
)

// The library ignores parameters that it does not know. So it would take "DELETE /b/k?annotation" for
// the deletion of the object, and a presigned copy for the upload of no bytes.

const bucketSubresources = "cors ownershipControls policy tagging website "

// knownQueryParams are those that the library understands, by method and target.
var knownQueryParams = map[string][]string{
	"PUT bucket":    strings.Fields(bucketSubresources + "acl object-lock versioning"),
	"DELETE bucket": strings.Fields(bucketSubresources),
	"GET bucket": strings.Fields(bucketSubresources +
		"acl object-lock versioning location policyStatus uploads versions " +
		"continuation-token delimiter encoding-type fetch-owner key-marker marker max-buckets max-keys max-uploads " +
		"prefix " +
		"start-after upload-id-marker version-id-marker"),
	"PUT object":    strings.Fields("acl legal-hold partNumber retention tagging uploadId versionId"),
	"DELETE object": strings.Fields("tagging uploadId versionId"),
	"GET object": strings.Fields("acl attributes legal-hold max-parts part-number-marker partNumber retention " +
		"tagging uploadId uploads versionId versions"),
}

// commonQueryParams are the parameters of signatures, and those that SDKs add by themselves, in lower case.
var commonQueryParams = strings.Fields(
	"x-amz-algorithm x-amz-credential x-amz-date x-amz-expires x-amz-security-token x-amz-signature " +
		"x-amz-signedheaders x-amz-content-sha256 x-amz-checksum-mode x-amz-sdk-checksum-algorithm x-amz-user-agent " +
		"awsaccesskeyid expires signature")

// unknownQueryParam returns the name of a parameter that must not be ignored, or "" if there is none.
func unknownQueryParam(r *fasthttp.RequestCtx, target string) string {
	known, hasDefault := knownQueryParams[string(r.Method())+" "+target]
	for key, value := range r.QueryArgs().All() {
		switch name, lower := string(key), strings.ToLower(string(key)); {
		case slices.Contains(known, name) || slices.Contains(commonQueryParams, lower) || r.IsOptions():
		case lower == "x-amz-checksum-crc32" && string(value) == "AAAAAA==":
			// SDKs presign an upload as if it were empty
		case strings.HasPrefix(lower, "x-amz-"):
			return name
		case !hasDefault || strings.HasPrefix(lower, "x-"): // S3 leaves these names to its users
		case r.IsGet() && (len(value) > 0 || strings.HasPrefix(name, "response-")): // it names no other operation
		default:
			return name
		}
	}
	return ""
}
