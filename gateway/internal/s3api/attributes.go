package s3api

import (
	"encoding/base64"
	"encoding/xml"
	"net/http"
	"strconv"

	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3response"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// maxPartChecksumBytesPerObject limits the checksums of parts that an object keeps, in bytes, because each list reads
// them. It is enough for 1,024 parts with CRC32, or 128 with SHA-256.
const maxPartChecksumBytesPerObject = 4 << 10

// packPartChecksums returns ObjectMeta.PartChecksums, or nil if they are too many to keep.
func packPartChecksums(parts []catalog.UploadedPart) (packed []byte) {
	for _, p := range parts {
		var err error
		if packed, err = base64.StdEncoding.AppendDecode(packed, []byte(p.Checksum)); err != nil ||
			len(packed) > maxPartChecksumBytesPerObject {
			return nil
		}
	}
	return packed
}

// partChecksum returns the checksum of an object's part, counted from 1. It is zero if the object has not kept it.
func partChecksum(m catalog.ObjectMeta, number int) catalog.Checksum {
	if len(m.PartChecksums) == 0 {
		return catalog.Checksum{}
	}
	size := len(m.PartChecksums) / m.PartCount
	m.Checksum.Value = base64.StdEncoding.EncodeToString(m.PartChecksums[(number-1)*size:][:size])
	return m.Checksum
}

type objectAttributes struct {
	XMLName      xml.Name `xml:"GetObjectAttributesResponse"`
	ETag         *string
	Checksum     *types.Checksum
	ObjectParts  *objectParts
	StorageClass *string
	ObjectSize   *int64
}

type objectParts struct {
	PartsCount int // which the library's type lacks
	s3response.ObjectParts
}

// getObjectAttributes describes an object.
func (o *handler) getObjectAttributes(ctx fiber.Ctx) (*controllers.Response, error) {
	c, err := o.authorizeRoute(ctx, "GetObjectAttributes")
	if err != nil {
		return nil, err
	}
	wanted, err := utils.ParseObjectAttributes(ctx)
	if err != nil {
		return nil, err
	}
	object, err := c.existingObject()
	if err != nil {
		return nil, err
	}
	var r objectAttributes
	for attribute := range wanted {
		switch attribute {
		case s3response.ObjectAttributesEtag:
			r.ETag = &object.ETag
		case s3response.ObjectAttributesObjectSize:
			r.ObjectSize = &object.Size
		case s3response.ObjectAttributesStorageClass:
			r.StorageClass = &object.Meta.StorageClass
		case s3response.ObjectAttributesChecksum:
			r.Checksum = &types.Checksum{}
			setChecksum(r.Checksum, object.Meta.Checksum)
		case s3response.ObjectAttributesObjectParts:
			if r.ObjectParts, err = c.listObjectParts(object); err != nil {
				return nil, err
			}
		}
	}
	return &controllers.Response{Data: r, Headers: map[string]*string{
		"x-amz-version-id": new(c.responseVersionID(object)),
		"Last-Modified":    new(object.Modified.UTC().Format(http.TimeFormat)),
	}}, nil
}

// listObjectParts returns a page of the parts of an object, or nil if no multipart upload has made it.
func (c *authorizedRequest) listObjectParts(o catalog.Object) (*objectParts, error) {
	limit, err := utils.ParseMaxLimiter(c.header("x-amz-max-parts"), utils.LimiterTypeMaxParts)
	if err != nil || o.Meta.PartCount == 0 {
		return nil, err
	}
	page := &objectParts{PartsCount: o.Meta.PartCount}
	page.MaxParts = int(limit)
	// absent, or checked by checkAllowedValue
	page.PartNumberMarker, _ = strconv.Atoi(c.header("x-amz-part-number-marker"))
	sizes := map[int]int64{}
	for _, s := range o.Segments {
		sizes[int(s.PartPosition)] += int64(s.Size)
	}
	after := min(page.PartNumberMarker, page.PartsCount)
	last := min(after+page.MaxParts, page.PartsCount)
	for number := after + 1; number <= last; number++ {
		part := types.ObjectPart{PartNumber: new(int32(number)), Size: new(sizes[number])}
		setChecksum(&part, partChecksum(o.Meta, number))
		page.Parts = append(page.Parts, part)
	}
	page.NextPartNumberMarker, page.IsTruncated = last, last < page.PartsCount
	return page, nil
}
