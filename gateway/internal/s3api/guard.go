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
	// clientPatience is the longest wait for a client to send or take more bytes.
	clientPatience = 30 * time.Second

	maxObject   = 5 << 30  // one PUT or one part, as in S3
	maxDocument = 4 << 20  // XML or JSON; enough for 10,000 parts
	maxForm     = 16 << 20 // a form has its signature inside, so it is read before the caller is known
	// bodyBudget is for all documents at once, and another one for all forms. Bodies up to freeBody do
	// not count.
	bodyBudget = 64 << 20
	freeBody   = 32 << 10
)

// guard surrounds the library. It applies the limits that the library lacks, and records the requests
// that are refused before they reach an operation.
func (s *Server) guard(ctx fiber.Ctx) (err error) {
	request := ctx.RequestCtx()
	release, refusal := s.admit(request)
	if refusal == nil {
		defer release()
		err = ctx.Next()
	} else {
		err = refuse(ctx, refusal)
	}
	if request.Response.StatusCode() == http.StatusForbidden && request.UserValue(recorded{}) == nil {
		if s.operations.record(request, audit.Record{Op: "s3:Authenticate", Detail: request.RemoteIP().String()}, false, false) != nil {
			err = refuse(ctx, errInternal)
		}
	}
	status := request.Response.StatusCode()
	if request.Request.Header.ContentLength() == chunked && status >= http.StatusMultipleChoices {
		request.SetConnectionClose() // the rest of the body must not pass for the next request
	}
	s.answers[min(status/100, 5)].Add(1)
	return err
}

// chunked is the content length of a body whose length is not announced.
const chunked = -1

func refuse(ctx fiber.Ctx, refusal s3err.S3Error) error {
	ctx.Response().Header.SetContentType(fiber.MIMEApplicationXML)
	return ctx.Status(refusal.StatusCode()).Send(refusal.XMLBody(utils.EnsureRequestIDs(ctx)))
}

// admit refuses what the library would misread, and reserves memory for a body that it reads as a whole.
func (s *Server) admit(r *fasthttp.RequestCtx) (release func(), refusal s3err.S3Error) {
	path, _ := url.PathUnescape(string(r.URI().PathOriginal())) // the library refuses a wrong one
	_, key, _ := strings.Cut(strings.Trim(path, "/"), "/")
	target := "object"
	if key == "" {
		target = "bucket"
	}
	if name := unknownParameter(r, target); name != "" {
		return nil, s3err.GetNotImplementedErr(escape(name), "")
	}
	isStreamed := r.IsPut() && key != "" && len(r.Request.Header.Peek("X-Amz-Copy-Source")) == 0 &&
		!slices.ContainsFunc([]string{"tagging", "retention", "legal-hold", "acl"}, r.QueryArgs().Has)
	size, limit, budget := int64(r.Request.Header.ContentLength()), int64(maxDocument), s.documents
	if r.IsPost() && key == "" && !r.QueryArgs().Has("delete") {
		limit, budget = maxForm, s.forms
	}
	switch {
	case size == chunked && !isStreamed:
		return nil, s3err.GetAPIError(s3err.ErrMissingContentLength)
	case isStreamed || size <= freeBody:
		return func() {}, nil
	case size > limit:
		return nil, s3err.GetEntityTooLargeErr(size, limit)
	case !budget.TryAcquire(size):
		return nil, s3err.GetAPIError(s3err.ErrSlowDown)
	}
	return func() { budget.Release(size) }, nil
}
