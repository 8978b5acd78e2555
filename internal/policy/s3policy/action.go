package s3policy

import (
	"slices"
	"strings"
)

// The actions that a policy may name, from AWS's "Actions defined by Amazon S3". The list lets
// Parse refuse a misspelt action. It includes actions that the gateway does not implement.
var (
	objectActions = slices.Concat(
		combine("Get Put Delete", "Object ObjectTagging ObjectVersionTagging"),
		combine("Get Put", "ObjectAcl ObjectLegalHold ObjectRetention"),
		combine("Get Delete", "ObjectVersion"),
		combine("Get", "ObjectAttributes ObjectVersionAttributes"),
		[]string{"s3:AbortMultipartUpload", "s3:BypassGovernanceRetention",
			"s3:ListMultipartUploadParts", "s3:RestoreObject"},
	)
	bucketActions = slices.Concat(
		combine("Create Delete", "Bucket"),
		combine("List", "Bucket BucketMultipartUploads BucketVersions"),
		combine("Get", "BucketLocation BucketPolicyStatus"),
		combine("Get Put Delete", "BucketPolicy BucketWebsite"),
		combine("GetBucket PutBucket", `Acl CORS Logging Notification ObjectLockConfiguration
			OwnershipControls PublicAccessBlock RequestPayment Tagging Versioning`),
		combine("Get Put", `AccelerateConfiguration AnalyticsConfiguration EncryptionConfiguration
			IntelligentTieringConfiguration InventoryConfiguration LifecycleConfiguration
			MetricsConfiguration ReplicationConfiguration`),
	)
	allActions = slices.Concat(objectActions, bucketActions)
)

// combine returns the action for each verb with each noun.
func combine(verbs, nouns string) []string {
	var actions []string
	for verb := range strings.FieldsSeq(verbs) {
		for noun := range strings.FieldsSeq(nouns) {
			actions = append(actions, "s3:"+verb+noun)
		}
	}
	return actions
}

// isAction reports whether pattern matches action. As at AWS, case does not matter.
func isAction(pattern, action string) bool {
	if !hasWildcard(pattern) {
		return strings.EqualFold(pattern, action)
	}
	return isLike(strings.ToLower(pattern), strings.ToLower(action))
}

// isAmong reports whether pattern matches one of the actions.
func isAmong(pattern string, actions []string) bool {
	return slices.ContainsFunc(actions, func(a string) bool { return isAction(pattern, a) })
}

func hasWildcard(pattern string) bool { return strings.ContainsAny(pattern, "*?") }

// CheckAction returns an error unless action is one known action.
func CheckAction(action string) error {
	if hasWildcard(action) || !isAmong(action, allActions) {
		return invalid("the action %q is unknown; write it like s3:GetObject", action)
	}
	return nil
}
