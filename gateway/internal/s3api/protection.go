package s3api

import (
	"cmp"
	"context"
	"encoding/xml"
	"fmt"
	"strings"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// These operations are about who can read a bucket: its encryption, its policy, and its access-control lists.

// encryptionConfiguration changes nothing, because every object is encrypted. Clients must read back what they wrote.
type encryptionConfiguration struct {
	XMLName xml.Name `xml:"ServerSideEncryptionConfiguration"`
	Rule    struct {
		Algorithm              string `xml:"ApplyServerSideEncryptionByDefault>SSEAlgorithm"`
		BucketKeyEnabled       bool
		BlockedEncryptionTypes *struct{ EncryptionType []string }
	}
}

const (
	encryptionAlgorithm      = "AES256"
	maxEncryptionConfigBytes = 1 << 10
)

func (o *handler) getEncryption(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetEncryptionConfiguration")
	if err != nil {
		return nil, err
	}
	if c.bucket.Encryption != "" {
		return storedXMLResponse(c.bucket.Encryption)
	}
	var config encryptionConfiguration
	config.Rule.Algorithm = encryptionAlgorithm
	return &controllers.Response{Data: config}, nil
}

func (o *handler) putEncryption(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "PutEncryptionConfiguration")
	if err != nil {
		return nil, err
	}
	var config encryptionConfiguration
	if len(ctx.BodyRaw()) > maxEncryptionConfigBytes || xml.Unmarshal(ctx.BodyRaw(), &config) != nil {
		return nil, errMalformedXML
	}
	config.Rule.Algorithm = encryptionAlgorithm // the allow list has refused all others
	text, err := xml.Marshal(config)
	if err != nil {
		return nil, err
	}
	return nil, o.Catalog.UpdateBucketSettings(o.ctx, c.bucket.ID, func(b *catalog.Bucket) error {
		b.Encryption = string(text)
		return nil
	})
}

func deleteEncryption(b *catalog.Bucket) error {
	b.Encryption = ""
	return nil
}

func (o *handler) getPublicAccessBlock(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetBucketPublicAccessBlock")
	if err != nil {
		return nil, err
	}
	// No access-control list ever grants anything, but a policy may name all callers.
	block := cmp.Or(c.bucket.PublicAccessBlock,
		catalog.PublicAccessBlock{BlockPublicACLs: true, IgnorePublicACLs: true})
	if block.IsDeleted {
		return nil, notFound("NoSuchPublicAccessBlockConfiguration", "The public access block was deleted.")
	}
	return &controllers.Response{Data: publicAccessBlockDocument{PublicAccessBlock: block}}, nil
}

type publicAccessBlockDocument struct {
	XMLName xml.Name `xml:"PublicAccessBlockConfiguration"`
	catalog.PublicAccessBlock
}

func (o *handler) putPublicAccessBlock(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "PutBucketPublicAccessBlock")
	if err != nil {
		return nil, err
	}
	var document publicAccessBlockDocument
	if xml.Unmarshal(ctx.BodyRaw(), &document) != nil {
		return nil, errMalformedXML
	}
	document.IsSet = true
	return nil, o.Catalog.UpdateBucketSettings(o.ctx, c.bucket.ID, func(b *catalog.Bucket) error {
		b.PublicAccessBlock = document.PublicAccessBlock
		return nil
	})
}

func deletePublicAccessBlock(b *catalog.Bucket) error {
	b.PublicAccessBlock = catalog.PublicAccessBlock{IsDeleted: true}
	return nil
}

func (o *handler) getPolicyStatus(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetBucketPolicyStatus")
	if err != nil {
		return nil, err
	}
	return xmlResponse("PolicyStatus", fmt.Sprintf("<IsPublic>%t</IsPublic>", c.bucket.policy.IsPublic())), nil
}

// putPolicy replaces the library's operation, which knows few condition keys.
func (o *handler) putPolicy(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "PutBucketPolicy")
	if err != nil {
		return nil, err
	}
	text := ctx.BodyRaw()
	if _, err := s3policy.CheckBucketPolicy(text, c.bucket.Name); err != nil {
		return nil, invalidPolicyError(text, c.bucket.Name, err)
	}
	policy, err := s3policy.Parse(text)
	if err != nil {
		return nil, err
	}
	return noContent(), o.Catalog.UpdateBucketSettings(o.ctx, c.bucket.ID, func(b *catalog.Bucket) error {
		if b.PublicAccessBlock.BlockPublicPolicy && policy.IsPublic() {
			return accessDenied(`The bucket's public access block forbids a policy that allows the principal "*".`)
		}
		b.Policy = string(text)
		return nil
	})
}

// invalidPolicyError prefers the library's refusal of a policy, because it has S3's words and clients compare them.
func invalidPolicyError(text []byte, bucket string, cause error) error {
	isAboutKeys := func(err error) bool { return strings.Contains(err.Error(), "condition key") }
	if len(text) <= s3policy.MaxPolicyBytes {
		err := auth.ValidatePolicyDocument(text, bucket, signingKeyProvider{})
		if err != nil && (!isAboutKeys(err) || isAboutKeys(cause)) { // it may not know a key that is right
			return err
		}
	}
	return badRequest("MalformedPolicy", cause.Error())
}

// getObjectACL says that the bucket's owner has all rights.
func (o *handler) getObjectACL(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetObjectAcl")
	if err != nil {
		return nil, err
	}
	if _, err := c.existingObject(); err != nil {
		return nil, err
	}
	var tenant strings.Builder
	err = xml.EscapeText(&tenant, []byte(c.bucket.Tenant))
	return xmlResponse("AccessControlPolicy", fmt.Sprintf(`<Owner>%s</Owner><AccessControlList><Grant>`+
		`<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">%[1]s</Grantee>`+
		`<Permission>FULL_CONTROL</Permission></Grant></AccessControlList>`,
		fmt.Sprintf("<ID>%s</ID><DisplayName>%[1]s</DisplayName>", tenant.String()))), err
}

// PutObjectAcl accepts the private lists, which every object has. The allow list has refused all others.
func (o *handler) PutObjectAcl(ctx context.Context, in *s3.PutObjectAclInput) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeObject(ctx, "PutObjectAcl", *in.Bucket, *in.Key, queryParam(ctx, "versionId"))
	if err == nil {
		_, err = c.existingObject()
	}
	return failIf(err, in.ACL == "", s3err.ErrMissingRequestBody)
}

// PutBucketAcl accepts the list "private", which every bucket has. The library refuses any other part beside it.
func (o *handler) PutBucketAcl(ctx context.Context, name string, _ []byte) (err error) {
	defer o.translateError(&err)
	c, err := o.authorizeBucket(ctx, "PutBucketAcl", name)
	if err == nil && c.header("x-amz-acl") != "private" {
		return notImplemented("operation", "PutBucketAcl", "is supported only with x-amz-acl: private")
	}
	return err
}
