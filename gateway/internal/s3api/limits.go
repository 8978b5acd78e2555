package s3api

import (
	"context"
	"net/http"
	"slices"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	maxPutOrPartBytes     = 5 << 30  // one PUT or one part, as in S3
	maxXMLOrJSONBodyBytes = 4 << 20  // XML or JSON; enough for 10,000 parts
	maxPostFormSize       = 16 << 20 // the gateway holds a form's whole file, because only its end shows its size

	// chunkedContentLength is the content length of a body whose length is not announced.
	chunkedContentLength = -1
)

// limitAndAudit surrounds the library's routes. It admits a request, and completes its response. It records the
// requests that are refused before they reach an operation.
func (s *Server) limitAndAudit(ctx fiber.Ctx) (err error) {
	request := ctx.RequestCtx()
	conn := limitedConnOf(request)
	conn.beginBody()
	defer conn.endBody()
	target, refusal := s.admitRequest(ctx)
	if refusal == nil {
		refusal = s.withXMLBody(request, target, func() { err = ctx.Next() })
	}
	if conn.hasBodyTimedOut {
		request.SetConnectionClose()
		refusal = errRequestTimeout
	}
	if refusal != nil {
		s.handler.translateError(&refusal)
		err = writeError(ctx, toS3Error(refusal))
	}
	if request.Response.StatusCode() == http.StatusForbidden && request.UserValue(decisionAuditedContextKey{}) == nil {
		if s.handler.auditDecision(request, audit.Record{
			Caller: "unauthenticated", // not the key that the request claims, which may be a misplaced secret
			Op:     "s3:Authenticate",
			Detail: request.RemoteIP().String(),
		}, false, false) != nil {
			err = writeError(ctx, errInternal)
		}
	}
	target.fixVirtualHostLocation(ctx)
	s.addCORSHeaders(ctx, target)
	status := request.Response.StatusCode()
	if request.Request.Header.ContentLength() == chunkedContentLength && status >= http.StatusMultipleChoices {
		request.SetConnectionClose() // the rest of the body must not pass for the next request
	}
	s.responsesByStatusClass[min(status/100, 5)].Add(1)
	return err
}

func writeError(ctx fiber.Ctx, refusal s3err.S3Error) error {
	ctx.Response().Header.SetContentType(fiber.MIMEApplicationXML)
	return ctx.Status(refusal.StatusCode()).Send(refusal.XMLBody(utils.EnsureRequestIDs(ctx)))
}

// admitRequest checks all that comes before the body, and refuses what the library would misread. Afterwards the
// request is in path style, and its URL has no signature.
func (s *Server) admitRequest(ctx fiber.Ctx) (t requestTarget, err error) {
	r := ctx.RequestCtx()
	if middlewares.DecodeURL(ctx) != nil {
		return t, s3err.GetAPIError(s3err.ErrInvalidURI)
	}
	if t, err = s.parseTarget(ctx); err != nil {
		return t, err
	}
	if err := checkBodySize(r, t); err != nil {
		return t, err
	}
	// a preflight has the URL of another request, and a form has its own signature
	if !r.IsOptions() && !isPostFormUpload(r, t) {
		if err := s.verifySignature(ctx, t); err != nil {
			return t, err
		}
	}
	ctx.Path(t.path())
	normalizeCopySource(&r.Request.Header)
	return t, identifyOperation(r, t)
}

// isUpload reports whether the body of a request is the content of an object or a part.
func isUpload(r *fasthttp.RequestCtx, t requestTarget) bool {
	return r.IsPut() && t.key != "" && len(r.Request.Header.Peek("X-Amz-Copy-Source")) == 0 &&
		!slices.ContainsFunc([]string{"tagging", "retention", "legal-hold", "acl"}, r.QueryArgs().Has)
}

// isPostFormUpload reports whether a request is an upload by an HTML form.
func isPostFormUpload(r *fasthttp.RequestCtx, t requestTarget) bool {
	return r.IsPost() && t.bucket != "" && t.key == "" && !r.QueryArgs().Has("delete")
}

// checkBodySize refuses a form or a document that is too large, or whose size is not announced.
func checkBodySize(r *fasthttp.RequestCtx, t requestTarget) error {
	size, limit := int64(r.Request.Header.ContentLength()), int64(maxXMLOrJSONBodyBytes)
	if isPostFormUpload(r, t) {
		limit = maxPostFormSize
	}
	switch {
	case isUpload(r, t):
	case size == chunkedContentLength:
		return s3err.GetAPIError(s3err.ErrMissingContentLength)
	case size > limit:
		return s3err.GetEntityTooLargeErr(size, limit)
	}
	return nil
}

// addCORSHeaders gives a response the CORS headers of its bucket, unless the library has done that. Without them a
// browser hides a refusal from its page.
func (s *Server) addCORSHeaders(ctx fiber.Ctx, t requestTarget) {
	if ctx.RequestCtx().IsOptions() || !utils.IsValidBucketName(t.bucket) ||
		len(ctx.Response().Header.Peek("Access-Control-Allow-Origin")) > 0 {
		return
	}
	bucket := func(fiber.Ctx) (string, error) { return t.bucket, nil }
	_ = middlewares.ApplyBucketCORS(corsRulesReader{s.handler}, bucket, "")(ctx) // then no rule fits
}

// corsRulesReader reads CORS rules for a response. It never takes that for the operation GetBucketCors.
type corsRulesReader struct{ *handler }

func (o corsRulesReader) GetBucketCors(ctx context.Context, name string) ([]byte, error) {
	b, err := o.lookupBucket(ctx, name)
	if err != nil {
		return nil, err
	}
	return []byte(b.CORS), failIf(nil, b.CORS == "", s3err.ErrNoSuchCORSConfiguration)
}
