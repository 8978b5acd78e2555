package s3api

import (
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/controllers"

	"github.com/spike-ha/spike-ha/gateway/internal/lifecycle"
)

// operation says which parts of a request one operation of S3 honors. All other parts are refused. The library
// ignores what it does not know, so it would take "DELETE /b/k?annotation" for the deletion of the object.
//
// The lists have the syntax of allowList.
type operation struct {
	selectorQueryParam  string // query parameter that selects the operation; empty for the default of its method
	isCopy              bool   // whether the header x-amz-copy-source selects it, too
	allowedParamsSpec   string // further query parameters
	allowedHeadersSpec  string // headers, besides commonHeaders; only those of isOperationHeader count
	allowedElementsSpec string // XML elements of the body, as PARENT/CHILD; the name of the root is empty
	// hasNonXMLBody is set if the body is not XML. Without it and without elements, there must be no body.
	hasNonXMLBody bool
	// serve, if set, replaces the library's controller.
	serve func(*handler, fiber.Ctx) (*controllers.Response, error)

	allowedParams, allowedHeaders, allowedElements allowList
}

const (
	// commonHeaders belong to signatures, describe the client, or offer something that a server may decline.
	commonHeaders = `x-amz-date x-amz-content-sha256 x-amz-security-token x-amz-user-agent x-amz-api-version x-amz-te
		x-amz-cf-id x-amz-checksum-mode x-amz-expected-bucket-owner x-amz-request-payer=requester `

	// Every object is private and encrypted, so these values ask for what holds anyway.
	privateACLValues        = "=private|bucket-owner-full-control|bucket-owner-read "
	aclAndEncryptionHeaders = "x-amz-acl" + privateACLValues +
		"x-amz-server-side-encryption=AES256 x-amz-server-side-encryption-bucket-key-enabled "

	checksumHeaders      = "x-amz-checksum-* x-amz-sdk-checksum-algorithm "
	chunkedUploadHeaders = checksumHeaders + "x-amz-decoded-content-length x-amz-trailer "
	newObjectHeaders     = aclAndEncryptionHeaders + `x-amz-meta-*+ x-amz-storage-class x-redundancy-class
		x-amz-website-redirect-location x-amz-object-lock-mode x-amz-object-lock-retain-until-date
		x-amz-object-lock-legal-hold `
	writeConditionHeaders = "if-match if-none-match "
	getObjectHeaders      = "range if-range if-match if-none-match if-modified-since if-unmodified-since"
	copySourceHeaders     = `x-amz-copy-source x-amz-source-expected-bucket-owner x-amz-copy-source-if-match
		x-amz-copy-source-if-none-match x-amz-copy-source-if-modified-since x-amz-copy-source-if-unmodified-since `
	bypassGovernanceHeader = "x-amz-bypass-governance-retention=true|false "
	listHeaders            = "x-amz-optional-object-attributes=RestoreStatus" // no object is ever archived

	listParams      = "prefix delimiter encoding-type=url| "
	getObjectParams = `versionId partNumber response-cache-control response-content-disposition
		response-content-encoding response-content-language response-content-type response-expires`

	singleTagElements = " Tag/Key Tag/Value"
	tagSetElements    = "/TagSet TagSet/Tag+" + singleTagElements
)

// allowedFormFields are the fields of an upload by a form.
var allowedFormFields = newAllowList("acl" + privateACLValues + newObjectHeaders + checksumHeaders +
	writeConditionHeaders +
	`bucket key policy tagging success_action_redirect success_action_status=200|201|204 x-ignore-*+
	x-amz-algorithm x-amz-credential x-amz-date x-amz-signature x-amz-security-token
	cache-control content-disposition content-encoding content-language content-type expires`)

// operationsByMethodAndTarget are found by method and target. The first one whose selector is in the request decides.
var operationsByMethodAndTarget = map[string][]*operation{
	"GET service": {{allowedParamsSpec: "bucket-region continuation-token max-buckets prefix"}},
	"HEAD bucket": {{}},
	"GET bucket": {
		{selectorQueryParam: "acl"},
		{selectorQueryParam: "cors"},
		{selectorQueryParam: "location"},
		{selectorQueryParam: "object-lock"},
		{selectorQueryParam: "ownershipControls"},
		{selectorQueryParam: "policy"},
		{selectorQueryParam: "tagging"},
		{selectorQueryParam: "versioning"},
		{selectorQueryParam: "website"},
		{
			selectorQueryParam: "accelerate",
			serve:              serveConstantSetting("GetAccelerateConfiguration", "AccelerateConfiguration", ""),
		},
		{selectorQueryParam: "logging", serve: serveConstantSetting("GetBucketLogging", "BucketLoggingStatus", "")},
		{
			selectorQueryParam: "notification",
			serve:              serveConstantSetting("GetBucketNotification", "NotificationConfiguration", ""),
		},
		{
			selectorQueryParam: "requestPayment",
			serve: serveConstantSetting("GetBucketRequestPayment",
				"RequestPaymentConfiguration", "<Payer>BucketOwner</Payer>"),
		},
		{selectorQueryParam: "replication", serve: (*handler).getReplication},
		{selectorQueryParam: "encryption", serve: (*handler).getEncryption},
		{selectorQueryParam: "lifecycle", serve: (*handler).getLifecycle},
		{selectorQueryParam: "policyStatus", serve: (*handler).getPolicyStatus},
		{selectorQueryParam: "publicAccessBlock", serve: (*handler).getPublicAccessBlock},
		{selectorQueryParam: "uploads", allowedParamsSpec: listParams + "key-marker max-uploads upload-id-marker"},
		{
			selectorQueryParam: "versions",
			allowedParamsSpec:  listParams + "key-marker max-keys version-id-marker",
			allowedHeadersSpec: listHeaders,
		},
		{
			selectorQueryParam: "list-type",
			allowedParamsSpec: listParams +
				"list-type=2 continuation-token fetch-owner=true|false| max-keys start-after",
			allowedHeadersSpec: listHeaders,
		},
		{allowedParamsSpec: listParams + "marker max-keys", allowedHeadersSpec: listHeaders},
	},
	"PUT bucket": {
		// see PutBucketAcl
		{
			selectorQueryParam: "acl",
			allowedHeadersSpec: "x-amz-acl x-amz-grant-* " + checksumHeaders,
			hasNonXMLBody:      true,
		},
		{
			selectorQueryParam: "cors",
			allowedElementsSpec: `/CORSRule+ CORSRule/ID CORSRule/AllowedHeader+ CORSRule/AllowedMethod+
			CORSRule/AllowedOrigin+ CORSRule/ExposeHeader+ CORSRule/MaxAgeSeconds`,
		},
		{selectorQueryParam: "object-lock", allowedElementsSpec: `/ObjectLockEnabled /Rule Rule/DefaultRetention
			DefaultRetention/Mode DefaultRetention/Days DefaultRetention/Years`},
		{selectorQueryParam: "ownershipControls", allowedElementsSpec: "/Rule Rule/ObjectOwnership"},
		{selectorQueryParam: "tagging", allowedElementsSpec: tagSetElements},
		{selectorQueryParam: "versioning", allowedElementsSpec: "/Status /MfaDelete=Disabled"},
		{selectorQueryParam: "website", hasNonXMLBody: true}, // the library refuses it
		{
			selectorQueryParam: "encryption",
			serve:              (*handler).putEncryption,
			allowedElementsSpec: `/Rule Rule/BucketKeyEnabled
			Rule/ApplyServerSideEncryptionByDefault ApplyServerSideEncryptionByDefault/SSEAlgorithm=AES256
			ApplyServerSideEncryptionByDefault/KMSMasterKeyID=
			Rule/BlockedEncryptionTypes BlockedEncryptionTypes/EncryptionType+=SSE-C|NONE`,
		},
		{
			selectorQueryParam:  "lifecycle",
			serve:               (*handler).putLifecycle,
			allowedElementsSpec: lifecycle.KnownXMLElements,
			allowedHeadersSpec:  minTransitionSizeHeader + "=" + defaultMinTransitionSize + "|varies_by_storage_class",
		},
		{
			selectorQueryParam: "policy",
			serve:              (*handler).putPolicy,
			hasNonXMLBody:      true,
			allowedHeadersSpec: checksumHeaders + "x-amz-confirm-remove-self-bucket-access",
		},
		{
			selectorQueryParam:  "publicAccessBlock",
			serve:               (*handler).putPublicAccessBlock,
			allowedElementsSpec: "/BlockPublicAcls /IgnorePublicAcls /BlockPublicPolicy /RestrictPublicBuckets",
		},
		{
			allowedElementsSpec: "/LocationConstraint /Tags Tags/Tag+" + singleTagElements,
			allowedHeadersSpec: "x-amz-acl" + privateACLValues +
				"x-amz-bucket-object-lock-enabled=true|false x-amz-object-ownership x-amz-bucket-namespace=global",
		},
	},
	"DELETE bucket": {
		{selectorQueryParam: "cors"},
		{selectorQueryParam: "ownershipControls"},
		{selectorQueryParam: "policy"},
		{selectorQueryParam: "tagging"},
		{selectorQueryParam: "website"},
		{selectorQueryParam: "encryption", serve: serveSettingDeletion("PutEncryptionConfiguration", deleteEncryption)},
		{selectorQueryParam: "lifecycle", serve: serveSettingDeletion("PutLifecycleConfiguration", deleteLifecycle)},
		{
			selectorQueryParam: "publicAccessBlock",
			serve:              serveSettingDeletion("PutBucketPublicAccessBlock", deletePublicAccessBlock),
		},
		{},
	},
	"POST bucket": {
		{
			selectorQueryParam: "delete",
			allowedHeadersSpec: bypassGovernanceHeader,
			allowedElementsSpec: "/Quiet /Object+ Object/Key Object/VersionId Object/ETag Object/LastModifiedTime " +
				"Object/Size",
		},
		{hasNonXMLBody: true}, // a form has its settings in allowedFormFields, because its signature covers no header
	},
	"HEAD object": {{allowedParamsSpec: getObjectParams, allowedHeadersSpec: getObjectHeaders}},
	"GET object": {
		{selectorQueryParam: "uploads"},
		{selectorQueryParam: "versions"}, // the library refuses them
		{selectorQueryParam: "legal-hold", allowedParamsSpec: "versionId"},
		{selectorQueryParam: "retention", allowedParamsSpec: "versionId"},
		{selectorQueryParam: "tagging", allowedParamsSpec: "versionId"},
		{selectorQueryParam: "acl", allowedParamsSpec: "versionId", serve: (*handler).getObjectACL},
		{
			selectorQueryParam: "attributes",
			allowedParamsSpec:  "versionId",
			serve:              (*handler).getObjectAttributes,
			allowedHeadersSpec: "x-amz-object-attributes+ x-amz-max-parts x-amz-part-number-marker",
		},
		{selectorQueryParam: "uploadId", allowedParamsSpec: "max-parts part-number-marker"},
		{allowedParamsSpec: getObjectParams, allowedHeadersSpec: getObjectHeaders},
	},
	"PUT object": {
		{
			selectorQueryParam: "acl",
			allowedParamsSpec:  "versionId",
			allowedHeadersSpec: "x-amz-acl" + privateACLValues + checksumHeaders,
		},
		{selectorQueryParam: "legal-hold", allowedParamsSpec: "versionId", allowedElementsSpec: "/Status"},
		{
			selectorQueryParam:  "retention",
			allowedParamsSpec:   "versionId",
			allowedElementsSpec: "/Mode /RetainUntilDate",
			allowedHeadersSpec:  bypassGovernanceHeader,
		},
		{selectorQueryParam: "tagging", allowedParamsSpec: "versionId", allowedElementsSpec: tagSetElements},
		{
			selectorQueryParam: "uploadId",
			isCopy:             true,
			allowedParamsSpec:  "partNumber",
			allowedHeadersSpec: aclAndEncryptionHeaders + copySourceHeaders + "x-amz-copy-source-range",
		},
		{
			selectorQueryParam: "uploadId",
			allowedParamsSpec:  "partNumber",
			allowedHeadersSpec: aclAndEncryptionHeaders + chunkedUploadHeaders,
			hasNonXMLBody:      true,
		},
		{selectorQueryParam: "partNumber"}, // the library refuses it
		{isCopy: true, allowedHeadersSpec: newObjectHeaders + writeConditionHeaders + copySourceHeaders +
			"x-amz-tagging x-amz-tagging-directive x-amz-metadata-directive x-amz-checksum-algorithm"},
		{
			allowedHeadersSpec: newObjectHeaders + writeConditionHeaders + chunkedUploadHeaders + "x-amz-tagging",
			hasNonXMLBody:      true,
		},
	},
	"DELETE object": {
		{selectorQueryParam: "tagging", allowedParamsSpec: "versionId"},
		{selectorQueryParam: "uploadId", allowedHeadersSpec: "x-amz-if-match-initiated-time"},
		{
			allowedParamsSpec: "versionId",
			allowedHeadersSpec: bypassGovernanceHeader +
				"if-match x-amz-if-match-last-modified-time x-amz-if-match-size",
		},
	},
	"POST object": {
		{selectorQueryParam: "uploads", allowedHeadersSpec: newObjectHeaders +
			"x-amz-tagging x-amz-checksum-algorithm x-amz-checksum-type x-amz-sdk-checksum-algorithm"},
		{
			selectorQueryParam: "uploadId",
			allowedHeadersSpec: aclAndEncryptionHeaders + writeConditionHeaders + "x-amz-mp-object-size",
			allowedElementsSpec: "/Part+ Part/PartNumber Part/ETag Part/Checksum" +
				strings.Join(checksumAlgorithms, " Part/Checksum"),
		},
	},
}

// unknownOperation is a request that the library refuses.
var unknownOperation = &operation{}

func init() {
	for _, list := range operationsByMethodAndTarget {
		for _, op := range list {
			if op.allowedElementsSpec != "" {
				op.allowedHeadersSpec += " " + checksumHeaders
			}
			op.allowedParams = newAllowList(op.selectorQueryParam + " " + op.allowedParamsSpec)
			op.allowedHeaders = newAllowList(commonHeaders + op.allowedHeadersSpec)
			op.allowedElements = newAllowList(op.allowedElementsSpec)
		}
	}
}

// findOperation returns the operation that a request asks for.
func findOperation(r *fasthttp.RequestCtx, t requestTarget) *operation {
	target := "service"
	if t.key != "" {
		target = "object"
	} else if t.bucket != "" {
		target = "bucket"
	}
	for _, op := range operationsByMethodAndTarget[string(r.Method())+" "+target] {
		if (op.selectorQueryParam == "" || r.QueryArgs().Has(op.selectorQueryParam)) &&
			(!op.isCopy || len(r.Request.Header.Peek("X-Amz-Copy-Source")) > 0) {
			return op
		}
	}
	return unknownOperation
}
