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
	selector string // query parameter that selects the operation; empty for the default of its method
	isCopy   bool   // whether the header x-amz-copy-source selects it, too
	params   string // further query parameters
	headers  string // headers, besides commonHeaders; only those of isSettingHeader count
	elements string // XML elements of the body, as PARENT/CHILD; the name of the root is empty
	// hasOpaqueBody is set if the body is not XML. Without it and without elements, there must be no body.
	hasOpaqueBody bool
	// serve, if set, replaces the library's controller.
	serve func(*handler, fiber.Ctx) (*controllers.Response, error)

	allowedParams, allowedHeaders, allowedElements allowList
}

const (
	// commonHeaders belong to signatures, describe the client, or offer something that a server may decline.
	commonHeaders = `x-amz-date x-amz-content-sha256 x-amz-security-token x-amz-user-agent x-amz-api-version x-amz-te
		x-amz-cf-id x-amz-checksum-mode x-amz-expected-bucket-owner x-amz-request-payer=requester `

	// Every object is private and encrypted, so these values ask for what holds anyway.
	privateACLs       = "=private|bucket-owner-full-control|bucket-owner-read "
	protectionHeaders = "x-amz-acl" + privateACLs +
		"x-amz-server-side-encryption=AES256 x-amz-server-side-encryption-bucket-key-enabled "

	checksumHeaders      = "x-amz-checksum-* x-amz-sdk-checksum-algorithm "
	chunkedUploadHeaders = checksumHeaders + "x-amz-decoded-content-length x-amz-trailer "
	newObjectHeaders     = protectionHeaders + `x-amz-meta-*+ x-amz-storage-class x-redundancy-class
		x-amz-website-redirect-location x-amz-object-lock-mode x-amz-object-lock-retain-until-date
		x-amz-object-lock-legal-hold `
	writeConditionHeaders = "if-match if-none-match "
	readHeaders           = "range if-range if-match if-none-match if-modified-since if-unmodified-since"
	copySourceHeaders     = `x-amz-copy-source x-amz-source-expected-bucket-owner x-amz-copy-source-if-match
		x-amz-copy-source-if-none-match x-amz-copy-source-if-modified-since x-amz-copy-source-if-unmodified-since `
	bypassHeader = "x-amz-bypass-governance-retention=true|false "
	listHeaders  = "x-amz-optional-object-attributes=RestoreStatus" // no object is ever archived

	listParams = "prefix delimiter encoding-type=url| "
	readParams = `versionId partNumber response-cache-control response-content-disposition response-content-encoding
		response-content-language response-content-type response-expires`

	tagElements     = " Tag/Key Tag/Value"
	taggingElements = "/TagSet TagSet/Tag+" + tagElements
)

// formFields are the fields of an upload by a form.
var formFields = newAllowList("acl" + privateACLs + newObjectHeaders + checksumHeaders + writeConditionHeaders +
	`bucket key policy tagging success_action_redirect success_action_status=200|201|204 x-ignore-*+
	x-amz-algorithm x-amz-credential x-amz-date x-amz-signature x-amz-security-token
	cache-control content-disposition content-encoding content-language content-type expires`)

// operations are found by method and target. The first one whose selector is in the request decides.
var operations = map[string][]*operation{
	"GET service": {{params: "bucket-region continuation-token max-buckets prefix"}},
	"HEAD bucket": {{}},
	"GET bucket": {
		{selector: "acl"},
		{selector: "cors"},
		{selector: "location"},
		{selector: "object-lock"},
		{selector: "ownershipControls"},
		{selector: "policy"},
		{selector: "tagging"},
		{selector: "versioning"},
		{selector: "website"},
		{selector: "accelerate", serve: serveConstant("GetAccelerateConfiguration", "AccelerateConfiguration", "")},
		{selector: "logging", serve: serveConstant("GetBucketLogging", "BucketLoggingStatus", "")},
		{selector: "notification", serve: serveConstant("GetBucketNotification", "NotificationConfiguration", "")},
		{
			selector: "requestPayment",
			serve: serveConstant("GetBucketRequestPayment",
				"RequestPaymentConfiguration", "<Payer>BucketOwner</Payer>"),
		},
		{selector: "replication", serve: (*handler).getReplication},
		{selector: "encryption", serve: (*handler).getEncryption},
		{selector: "lifecycle", serve: (*handler).getLifecycle},
		{selector: "policyStatus", serve: (*handler).getPolicyStatus},
		{selector: "publicAccessBlock", serve: (*handler).getPublicAccessBlock},
		{selector: "uploads", params: listParams + "key-marker max-uploads upload-id-marker"},
		{selector: "versions", params: listParams + "key-marker max-keys version-id-marker", headers: listHeaders},
		{
			selector: "list-type",
			params:   listParams + "list-type=2 continuation-token fetch-owner=true|false| max-keys start-after",
			headers:  listHeaders,
		},
		{params: listParams + "marker max-keys", headers: listHeaders},
	},
	"PUT bucket": {
		// see PutBucketAcl
		{selector: "acl", headers: "x-amz-acl x-amz-grant-* " + checksumHeaders, hasOpaqueBody: true},
		{selector: "cors", elements: `/CORSRule+ CORSRule/ID CORSRule/AllowedHeader+ CORSRule/AllowedMethod+
			CORSRule/AllowedOrigin+ CORSRule/ExposeHeader+ CORSRule/MaxAgeSeconds`},
		{selector: "object-lock", elements: `/ObjectLockEnabled /Rule Rule/DefaultRetention
			DefaultRetention/Mode DefaultRetention/Days DefaultRetention/Years`},
		{selector: "ownershipControls", elements: "/Rule Rule/ObjectOwnership"},
		{selector: "tagging", elements: taggingElements},
		{selector: "versioning", elements: "/Status /MfaDelete=Disabled"},
		{selector: "website", hasOpaqueBody: true}, // the library refuses it
		{selector: "encryption", serve: (*handler).putEncryption, elements: `/Rule Rule/BucketKeyEnabled
			Rule/ApplyServerSideEncryptionByDefault ApplyServerSideEncryptionByDefault/SSEAlgorithm=AES256
			ApplyServerSideEncryptionByDefault/KMSMasterKeyID=
			Rule/BlockedEncryptionTypes BlockedEncryptionTypes/EncryptionType+=SSE-C|NONE`},
		{
			selector: "lifecycle",
			serve:    (*handler).putLifecycle,
			elements: lifecycle.Elements,
			headers:  transitionSizeHeader + "=" + defaultTransitionSize + "|varies_by_storage_class",
		},
		{
			selector:      "policy",
			serve:         (*handler).putPolicy,
			hasOpaqueBody: true,
			headers:       checksumHeaders + "x-amz-confirm-remove-self-bucket-access",
		},
		{
			selector: "publicAccessBlock",
			serve:    (*handler).putPublicAccessBlock,
			elements: "/BlockPublicAcls /IgnorePublicAcls /BlockPublicPolicy /RestrictPublicBuckets",
		},
		{elements: "/LocationConstraint /Tags Tags/Tag+" + tagElements, headers: "x-amz-acl" + privateACLs +
			"x-amz-bucket-object-lock-enabled=true|false x-amz-object-ownership x-amz-bucket-namespace=global"},
	},
	"DELETE bucket": {
		{selector: "cors"},
		{selector: "ownershipControls"},
		{selector: "policy"},
		{selector: "tagging"},
		{selector: "website"},
		{selector: "encryption", serve: serveDeletion("PutEncryptionConfiguration", deleteEncryption)},
		{selector: "lifecycle", serve: serveDeletion("PutLifecycleConfiguration", deleteLifecycle)},
		{selector: "publicAccessBlock", serve: serveDeletion("PutBucketPublicAccessBlock", deletePublicAccessBlock)},
		{},
	},
	"POST bucket": {
		{
			selector: "delete",
			headers:  bypassHeader,
			elements: "/Quiet /Object+ Object/Key Object/VersionId Object/ETag Object/LastModifiedTime Object/Size",
		},
		{hasOpaqueBody: true}, // a form has its settings in formFields, because its signature covers no header
	},
	"HEAD object": {{params: readParams, headers: readHeaders}},
	"GET object": {
		{selector: "uploads"},
		{selector: "versions"}, // the library refuses them
		{selector: "legal-hold", params: "versionId"},
		{selector: "retention", params: "versionId"},
		{selector: "tagging", params: "versionId"},
		{selector: "acl", params: "versionId", serve: (*handler).getObjectACL},
		{
			selector: "attributes",
			params:   "versionId",
			serve:    (*handler).getObjectAttributes,
			headers:  "x-amz-object-attributes+ x-amz-max-parts x-amz-part-number-marker",
		},
		{selector: "uploadId", params: "max-parts part-number-marker"},
		{params: readParams, headers: readHeaders},
	},
	"PUT object": {
		{selector: "acl", params: "versionId", headers: "x-amz-acl" + privateACLs + checksumHeaders},
		{selector: "legal-hold", params: "versionId", elements: "/Status"},
		{selector: "retention", params: "versionId", elements: "/Mode /RetainUntilDate", headers: bypassHeader},
		{selector: "tagging", params: "versionId", elements: taggingElements},
		{
			selector: "uploadId",
			isCopy:   true,
			params:   "partNumber",
			headers:  protectionHeaders + copySourceHeaders + "x-amz-copy-source-range",
		},
		{
			selector:      "uploadId",
			params:        "partNumber",
			headers:       protectionHeaders + chunkedUploadHeaders,
			hasOpaqueBody: true,
		},
		{selector: "partNumber"}, // the library refuses it
		{isCopy: true, headers: newObjectHeaders + writeConditionHeaders + copySourceHeaders +
			"x-amz-tagging x-amz-tagging-directive x-amz-metadata-directive x-amz-checksum-algorithm"},
		{
			headers:       newObjectHeaders + writeConditionHeaders + chunkedUploadHeaders + "x-amz-tagging",
			hasOpaqueBody: true,
		},
	},
	"DELETE object": {
		{selector: "tagging", params: "versionId"},
		{selector: "uploadId", headers: "x-amz-if-match-initiated-time"},
		{params: "versionId", headers: bypassHeader + "if-match x-amz-if-match-last-modified-time x-amz-if-match-size"},
	},
	"POST object": {
		{selector: "uploads", headers: newObjectHeaders +
			"x-amz-tagging x-amz-checksum-algorithm x-amz-checksum-type x-amz-sdk-checksum-algorithm"},
		{
			selector: "uploadId",
			headers:  protectionHeaders + writeConditionHeaders + "x-amz-mp-object-size",
			elements: "/Part+ Part/PartNumber Part/ETag Part/Checksum" +
				strings.Join(checksumAlgorithms, " Part/Checksum"),
		},
	},
}

// unknownOperation is a request that the library refuses.
var unknownOperation = &operation{}

func init() {
	for _, list := range operations {
		for _, op := range list {
			if op.elements != "" {
				op.headers += " " + checksumHeaders
			}
			op.allowedParams = newAllowList(op.selector + " " + op.params)
			op.allowedHeaders = newAllowList(commonHeaders + op.headers)
			op.allowedElements = newAllowList(op.elements)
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
	for _, op := range operations[string(r.Method())+" "+target] {
		if (op.selector == "" || r.QueryArgs().Has(op.selector)) &&
			(!op.isCopy || len(r.Request.Header.Peek("X-Amz-Copy-Source")) > 0) {
			return op
		}
	}
	return unknownOperation
}
