package s3policy

import (
	"slices"
	"strings"
)

// The actions that a policy may name, from AWS's "Actions defined by Amazon S3". The list lets
// Parse refuse a misspelled action. It includes actions that the gateway does not implement.
var (
	objectActions = slices.Concat(
		actionsFromVerbsAndNouns("Get Put Delete", "Object ObjectTagging ObjectVersionTagging"),
		actionsFromVerbsAndNouns("Get Put", "ObjectAcl ObjectLegalHold ObjectRetention"),
		actionsFromVerbsAndNouns("Get Delete", "ObjectVersion"),
		actionsFromVerbsAndNouns("Get", "ObjectAttributes ObjectVersionAttributes"),
		[]string{
			"s3:AbortMultipartUpload", "s3:BypassGovernanceRetention",
			"s3:ListMultipartUploadParts", "s3:RestoreObject",
		},
	)
	bucketActions = slices.Concat(
		actionsFromVerbsAndNouns("Create Delete", "Bucket"),
		actionsFromVerbsAndNouns("List", "Bucket BucketMultipartUploads BucketVersions"),
		actionsFromVerbsAndNouns("Get", "BucketLocation BucketPolicyStatus"),
		actionsFromVerbsAndNouns("Get Put Delete", "BucketPolicy BucketWebsite"),
		actionsFromVerbsAndNouns("GetBucket PutBucket", `Acl CORS Logging Notification ObjectLockConfiguration
			OwnershipControls PublicAccessBlock RequestPayment Tagging Versioning`),
		actionsFromVerbsAndNouns("Get Put", `AccelerateConfiguration AnalyticsConfiguration EncryptionConfiguration
			IntelligentTieringConfiguration InventoryConfiguration LifecycleConfiguration
			MetricsConfiguration ReplicationConfiguration`),
	)
	allActions = slices.Concat(objectActions, bucketActions)
)

// actionsFromVerbsAndNouns returns the action for each verb with each noun.
func actionsFromVerbsAndNouns(verbs, nouns string) []string {
	var actions []string
	for verb := range strings.FieldsSeq(verbs) {
		for noun := range strings.FieldsSeq(nouns) {
			actions = append(actions, "s3:"+verb+noun)
		}
	}
	return actions
}

// matchesAction reports whether pattern matches action. As at AWS, case does not matter.
func matchesAction(pattern, action string) bool {
	if !hasWildcard(pattern) {
		return strings.EqualFold(pattern, action)
	}
	return matchesWildcard(strings.ToLower(pattern), strings.ToLower(action))
}

// matchesAnyAction reports whether pattern matches one of the actions.
func matchesAnyAction(pattern string, actions []string) bool {
	return slices.ContainsFunc(actions, func(a string) bool { return matchesAction(pattern, a) })
}

func hasWildcard(pattern string) bool { return strings.ContainsAny(pattern, "*?") }

// CheckAction returns an error unless action is one known action.
func CheckAction(action string) error {
	if hasWildcard(action) || !matchesAnyAction(action, allActions) {
		return invalidErrorf("the action %q is unknown; write it like s3:GetObject", action)
	}
	return nil
}
