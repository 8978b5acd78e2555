package s3api

import (
	"bytes"
	"cmp"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/utils"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/internal/policy/s3policy"
)

// A document is a body of XML or JSON. The library parses it as a whole, before the operation is authorized.

const (
	// maxPrefetchedBodyBytes is the number of bytes that the HTTP server reads with the head of every request.
	maxPrefetchedBodyBytes = 8 << 10
	// xmlBodyMemoryBudget is the number of bytes for larger documents while their operations run.
	xmlBodyMemoryBudget = 128 << 20
	// memoryPerXMLElement is an estimate of the memory for one parsed element.
	memoryPerXMLElement = 256

	maxXMLRootChildren = 10000                   // children of the root, such as the parts of an upload
	maxXMLElements     = 10 * maxXMLRootChildren // elements at any depth
	// bytes of one tag or text; enough for a key in which each byte is escaped
	maxXMLTokenSize = 8 << 10
)

var errDocumentTooComplex = badRequest("MalformedXML",
	"The XML document has too many elements, or a tag or a text in it is too long.")

// withXMLBody calls serve, unless the request has a large document that must be refused. It reads such a document
// only for a caller with a fitting right, and keeps it within the shares of that caller's tenant.
func (s *Server) withXMLBody(r *fasthttp.RequestCtx, t requestTarget, serve func()) error {
	size := int64(r.Request.Header.ContentLength())
	if size <= maxPrefetchedBodyBytes || isUpload(r, t) || isPostFormUpload(r, t) {
		serve()
		return nil
	}
	tenant, err := s.handler.authorizeXMLBody(r, t)
	if err != nil {
		return err
	}
	if r.QueryArgs().Has("policy") && size > s3policy.MaxPolicyBytes {
		return badRequest("MalformedPolicy", fmt.Sprintf("A policy must not exceed %d bytes.", s3policy.MaxPolicyBytes))
	}
	arrived := s.handler.Spool.NewBuffer(tenant)
	defer arrived.Close()
	body := r.UserValue(string(utils.ContextKeyBodyReader)).(io.Reader)
	if _, err := io.CopyN(arrived, requestBody{body, limitedConnOf(r)}, size+1); err != io.EOF {
		return cmp.Or(err, io.ErrUnexpectedEOF)
	} else if arrived.Reader().Size() != size {
		return io.ErrUnexpectedEOF
	}
	r.RemoveUserValue(cachedBucketContextKey{}) // the policy may have changed meanwhile
	return s.withXMLMemoryBudget(r, tenant, arrived.Reader(), serve)
}

// withXMLMemoryBudget gives the request a document that has arrived, and calls serve.
func (s *Server) withXMLMemoryBudget(
	r *fasthttp.RequestCtx, tenant string, arrived *io.SectionReader, serve func(),
) error {
	errBusy := slowDown("Too many large requests of this tenant are in progress.")
	if !s.xmlBodyBudget.TryAcquire(tenant, arrived.Size()) {
		return errBusy
	}
	defer s.xmlBodyBudget.Release(tenant, arrived.Size())
	document := make([]byte, arrived.Size())
	if _, err := io.ReadFull(arrived, document); err != nil {
		return err
	}
	maxEntries, elements := maxXMLRootChildren, 0
	if r.QueryArgs().Has("delete") {
		maxEntries = maxKeysPerDelete + 1 // the other one is Quiet
	}
	if !r.QueryArgs().Has("policy") { // a policy is short, and JSON
		var err error
		if elements, err = countXMLElements(document, maxEntries); err != nil {
			return err
		}
	}
	if !s.xmlBodyBudget.TryAcquire(tenant, int64(elements)*memoryPerXMLElement) {
		return errBusy
	}
	defer s.xmlBodyBudget.Release(tenant, int64(elements)*memoryPerXMLElement)
	r.Request.SetBodyRaw(document)
	defer r.Request.ResetBody()
	serve()
	return nil
}

// xmlBodyActionsBySubresource are the actions of the operations that can need a large document, by their subresource.
var xmlBodyActionsBySubresource = map[string][]authz.Action{
	"delete":    {"DeleteObject", "DeleteObjectVersion"},
	"uploadId":  {"PutObject"},
	"tagging":   {"PutObjectTagging", "PutObjectVersionTagging", "PutBucketTagging"},
	"policy":    {"PutBucketPolicy"},
	"cors":      {"PutBucketCORS"},
	"lifecycle": {"PutLifecycleConfiguration"},
}

// authorizeXMLBody returns the caller's tenant, unless the operation would be denied whatever its document says. The
// operation decides and records again. For any operation that is not in xmlBodyActionsBySubresource, the caller must be
// an owner.
func (o *handler) authorizeXMLBody(r *fasthttp.RequestCtx, t requestTarget) (tenant string, err error) {
	c, err := o.authenticate(r)
	if err != nil {
		return "", err
	}
	var actions []authz.Action
	for _, name := range slices.Sorted(maps.Keys(xmlBodyActionsBySubresource)) {
		if r.QueryArgs().Has(name) {
			actions = append(actions, xmlBodyActionsBySubresource[name]...)
		}
	}
	if len(actions) == 0 {
		actions, c.bucket = []authz.Action{"CreateBucket"}, c.bucketOfOwnTenant(t.bucket)
	} else if c.bucket, err = o.lookupBucket(r, t.bucket); err != nil {
		return "", err
	}
	if slices.ContainsFunc(actions, func(a authz.Action) bool {
		return c.caller.CouldAnyRuleAllow(a, c.bucket.Tenant, c.bucket.policy)
	}) {
		return c.caller.Tenant, nil
	}
	return "", cmp.Or[error](c.authorize(actions[0]), errDenied) // for the record
}

// countXMLElements returns the number of elements in a document, in little memory. It counts up to a syntax error,
// which the library reports. Error: errDocumentTooComplex.
func countXMLElements(document []byte, maxEntries int) (elements int, err error) {
	source := &xmlTokenLimitReader{Reader: bytes.NewReader(document)}
	decoder := xml.NewDecoder(source)
	for depth, entries := 0, 0; entries <= maxEntries && elements <= maxXMLElements; source.currentTokenBytes = 0 {
		token, err := decoder.RawToken()
		if source.currentTokenBytes > maxXMLTokenSize {
			break
		} else if err != nil {
			return elements, nil
		}
		switch token.(type) {
		case xml.StartElement:
			if elements, depth = elements+1, depth+1; depth == 2 {
				entries++
			}
		case xml.EndElement:
			depth--
		}
	}
	return 0, errDocumentTooComplex
}

// xmlTokenLimitReader fails when a decoder has read too many bytes for one token.
type xmlTokenLimitReader struct {
	*bytes.Reader
	currentTokenBytes int
}

func (r *xmlTokenLimitReader) ReadByte() (byte, error) {
	if r.currentTokenBytes++; r.currentTokenBytes > maxXMLTokenSize {
		return 0, errors.New("an XML token is too long")
	}
	return r.Reader.ReadByte()
}
