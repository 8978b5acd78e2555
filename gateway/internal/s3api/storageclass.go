package s3api

import (
	"cmp"
	"maps"
	"strings"
	"unicode"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// defaultStorageClass is the class that some clients name although their user has not chosen one.
const defaultStorageClass = "STANDARD"

// storageClassByRedundancyClass are the further names of classes in the header X-Redundancy-Class.
var storageClassByRedundancyClass = map[string]string{"StandardClass": "STANDARD", "RegionalClass": "ONEZONE_IA"}

// requestedStorageClass returns the name of the class that the headers ask for, or "".
func requestedStorageClass(header func(name string) string) string {
	name := header("x-redundancy-class")
	return cmp.Or(storageClassByRedundancyClass[name], name, header("x-amz-storage-class"))
}

// chooseStorageClass returns the class of a new object. The bucket's class is a minimum.
func (c *authorizedRequest) chooseStorageClass() (string, error) {
	rule, name := c.bucket.PlacementRule, requestedStorageClass(c.header)
	if other := c.header("x-amz-storage-class"); other != "" && other != defaultStorageClass && other != name {
		return "", badRequest("InvalidStorageClass",
			"X-Redundancy-Class and x-amz-storage-class name different classes.")
	}
	wanted, err := placement.ClassByName(cmp.Or(name, rule.Class.Name))
	switch stronger := (placement.Rule{Class: wanted, RegionLock: rule.RegionLock}); {
	case err != nil || wanted.Copies <= rule.Class.Copies:
		return rule.Class.Name, err
	case c.Blobs.CanSatisfy(stronger):
		return wanted.Name, nil
	case name == defaultStorageClass && c.header("x-redundancy-class") == "":
		return rule.Class.Name, nil
	default:
		return "", badRequest("InvalidStorageClass", "Too few stores match "+stronger.String()+
			". Name no class to get the bucket's, which is "+rule.Class.Name+".")
	}
}

// setStorageHeaders tells the client which class and encryption an object or upload has.
func (c *authorizedRequest) setStorageHeaders(m catalog.ObjectMeta) {
	c.httpCtx.Response.Header.Set("x-amz-storage-class", m.StorageClass)
	c.httpCtx.Response.Header.Set("x-amz-server-side-encryption", encryptionAlgorithm)
}

// setPlacementHeaders tells the client the bucket's class and region lock.
func (c *authorizedRequest) setPlacementHeaders() {
	c.httpCtx.Response.Header.Set("X-Redundancy-Class", c.bucket.PlacementRule.Class.Name)
	c.httpCtx.Response.Header.Set("X-Region-Lock", cmp.Or(string(c.bucket.PlacementRule.RegionLock), "none"))
}

// The tags that choose the rule of a new bucket.
const (
	regionLockTag   = "region_lock"
	storageClassTag = "storage_class"
	// systemTagPrefix marks a tag that the owner has not set. OpenTofu and similar tools leave such tags alone.
	systemTagPrefix = "aws:"
)

// extractPlacementTags returns the countries and the class that the tags of a bucket name. It deletes the system's tags
// from the map, which clients send back. It refuses a tag that looks like a mistyped one, because the bucket would have
// no lock.
func extractPlacementTags(tags map[string]string) (countries, class string, err error) {
	for key, value := range tags {
		switch name := strings.TrimPrefix(key, systemTagPrefix); {
		case name != regionLockTag && name != storageClassTag:
			if resemblesPlacementTag(key) {
				return "", "", badRequest("InvalidTag",
					"The tag "+key+" has no effect. Write region_lock or storage_class.")
			}
		case value == "" || value != cmp.Or(tags[name], value):
			return "", "", badRequest("InvalidTag", "The tag "+name+" needs one value.")
		case name == regionLockTag:
			countries = value
		default:
			class = value
		}
	}
	delete(tags, systemTagPrefix+regionLockTag)
	delete(tags, systemTagPrefix+storageClassTag)
	return countries, class, nil
}

func resemblesPlacementTag(key string) bool {
	letters := strings.Map(func(r rune) rune {
		if !unicode.IsLetter(r) {
			return -1
		}
		return unicode.ToLower(r)
	}, key)
	for _, name := range []string{"regionlock", "storageclass", "redundancyclass"} {
		if strings.HasSuffix(letters, name) || differsByOneTypo(letters, name) {
			return true
		}
	}
	return false
}

// differsByOneTypo reports whether two words are equal except for at most two adjacent letters.
func differsByOneTypo(a, b string) bool {
	for a != "" && b != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	for a != "" && b != "" && a[len(a)-1] == b[len(b)-1] {
		a, b = a[:len(a)-1], b[:len(b)-1]
	}
	return len(a) <= 2 && len(b) <= 2
}

// replaceBucketTags gives a bucket other tags. Those that name its rule can neither change nor go.
func replaceBucketTags(b *catalog.Bucket, wanted map[string]string) error {
	tags := map[string]string{}
	maps.Copy(tags, wanted)
	countries, class, err := extractPlacementTags(tags)
	if err != nil {
		return err
	}
	if rule, err := authz.OverridePlacementRule(b.PlacementRule, countries, class); err != nil ||
		rule != b.PlacementRule {
		return badRequest("InvalidTag",
			"The tags region_lock and storage_class are fixed when a bucket is created. This one has "+
				b.PlacementRule.String()+
				".")
	}
	for _, name := range []string{regionLockTag, storageClassTag} {
		if value := cmp.Or(tags[name], b.Tags[name]); value != "" {
			tags[name] = value
		}
	}
	b.Tags = tags
	return nil
}

// bucketTagsWithPlacement returns the tags of a bucket. They always show a region lock, and a class other than the
// default.
func bucketTagsWithPlacement(b catalog.Bucket) map[string]string {
	tags := map[string]string{}
	maps.Copy(tags, b.Tags)
	if b.PlacementRule.RegionLock != "" && tags[regionLockTag] == "" { // a tag cannot have a comma
		tags[systemTagPrefix+regionLockTag] = strings.ReplaceAll(string(b.PlacementRule.RegionLock), ",", "+")
	}
	if (b.PlacementRule.RegionLock != "" || b.PlacementRule.Class.Name != defaultStorageClass) &&
		tags[storageClassTag] == "" {
		tags[systemTagPrefix+storageClassTag] = b.PlacementRule.Class.Name
	}
	return tags
}
