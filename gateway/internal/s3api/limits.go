package s3api

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/internal/audit"
)

const (
	// clientIdleTimeout is the longest wait for a client to send or take more bytes.
	clientIdleTimeout = 30 * time.Second

	maxObjectSize   = 5 << 30  // one PUT or one part, as in S3
	maxDocumentSize = 4 << 20  // XML or JSON; enough for 10,000 parts
	maxFormSize     = 16 << 20 // a form has its signature inside, so it is read before the caller is known
	// bodyMemoryBudget is for all documents at once, and another one for all forms. Bodies up to maxUnbudgetedBodySize
	// do not count.
	bodyMemoryBudget      = 64 << 20
	maxUnbudgetedBodySize = 32 << 10
)

// limitAndAudit surrounds the library. It applies the limits that the library lacks, and records the requests
// that are refused before they reach an operation.
func (s *Server) limitAndAudit(ctx fiber.Ctx) (err error) {
	request := ctx.RequestCtx()
	release, refusal := s.admitRequest(request)
	if refusal == nil {
		defer release()
		err = ctx.Next()
	} else {
		err = writeError(ctx, refusal)
	}
	if request.Response.StatusCode() == http.StatusForbidden && request.UserValue(auditedContextKey{}) == nil {
		if s.handler.auditDecision(request, audit.Record{
			Op:     "s3:Authenticate",
			Detail: request.RemoteIP().String(),
		}, false, false) != nil {
			err = writeError(ctx, errInternal)
		}
	}
	status := request.Response.StatusCode()
	if request.Request.Header.ContentLength() == chunkedContentLength && status >= http.StatusMultipleChoices {
		request.SetConnectionClose() // the rest of the body must not pass for the next request
	}
	s.responsesByStatusClass[min(status/100, 5)].Add(1)
	return err
}

// chunkedContentLength is the content length of a body whose length is not announced.
const chunkedContentLength = -1

func writeError(ctx fiber.Ctx, refusal s3err.S3Error) error {
	ctx.Response().Header.SetContentType(fiber.MIMEApplicationXML)
	return ctx.Status(refusal.StatusCode()).Send(refusal.XMLBody(utils.EnsureRequestIDs(ctx)))
}

// admitRequest refuses what the library would misread, and reserves memory for a body that it reads as a whole.
func (s *Server) admitRequest(r *fasthttp.RequestCtx) (release func(), refusal s3err.S3Error) {
	path, _ := url.PathUnescape(string(r.URI().PathOriginal())) // the library refuses a wrong one
	_, key, _ := strings.Cut(strings.Trim(path, "/"), "/")
	target := "object"
	if key == "" {
		target = "bucket"
	}
	if name := unknownQueryParam(r, target); name != "" {
		return nil, s3err.GetNotImplementedErr(escapeKey(name), "")
	}
	isStreamed := r.IsPut() && key != "" && len(r.Request.Header.Peek("X-Amz-Copy-Source")) == 0 &&
		!slices.ContainsFunc([]string{"tagging", "retention", "legal-hold", "acl"}, r.QueryArgs().Has)
	size, limit, budget := int64(r.Request.Header.ContentLength()), int64(maxDocumentSize), s.documentBudget
	if r.IsPost() && key == "" && !r.QueryArgs().Has("delete") {
		limit, budget = maxFormSize, s.formBudget
	}
	switch {
	case size == chunkedContentLength && !isStreamed:
		return nil, s3err.GetAPIError(s3err.ErrMissingContentLength)
	case isStreamed || size <= maxUnbudgetedBodySize:
		return func() {}, nil
	case size > limit:
		return nil, s3err.GetEntityTooLargeErr(size, limit)
	case !budget.TryAcquire(size):
		return nil, s3err.GetAPIError(s3err.ErrSlowDown)
	}
	return func() { budget.Release(size) }, nil
}
