package s3api

import (
	"bytes"
	"io"
	"mime"
	"mime/multipart"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/auth"
	"github.com/versity/versitygw/metrics"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
)

// maxFormFieldsSize is the number of bytes before a form's file. These have the signature, so the gateway reads them
// for any client. S3 allows 20 KB.
const maxFormFieldsSize = 32 << 10

// servePostFormUpload replaces the library's route for forms. It limits the fields, and takes the region from their
// signature.
func (s *Server) servePostFormUpload(ctx fiber.Ctx) error {
	if ctx.RequestCtx().QueryArgs().Has("delete") ||
		ctx.RequestCtx().QueryArgs().Has("uploadId") && ctx.Get("X-Amz-Copy-Source") != "" {
		return ctx.Next() // the library has other routes for these
	}
	return controllers.ProcessHandlers(s.versityRouter.Ctrl.POSTObject, metrics.ActionPostObject,
		&controllers.Services{},
		middlewares.BucketObjectNameValidator(),
		s.verifyFormSignature,
		expandFilename,
		middlewares.AuthorizePublicBucketAccess(s.handler, metrics.ActionPostObject, auth.PutObjectAction,
			auth.PermissionWrite, defaultRegion, false),
		middlewares.ParseAcl(s.handler))(ctx)
}

func (s *Server) verifyFormSignature(ctx fiber.Ctx) error {
	fields, err := peekFormFields(ctx.RequestCtx())
	if err != nil {
		return err
	}
	if fields["awsaccesskeyid"] != "" {
		return errSignatureVersion2
	}
	return middlewares.AuthorizePostObject(s.placeholderRootUser, s.signingKeys,
		s.useSigningRegion(ctx, fields["x-amz-credential"]))(ctx)
}

// peekFormFields returns the fields before a form's file, and leaves them in the body. It returns none for a form that
// is malformed, which the library reports.
func peekFormFields(r *fasthttp.RequestCtx) (map[string]string, error) {
	body, size := r.RequestBodyStream(), r.Request.Header.ContentLength()
	if body == nil {
		return nil, nil
	}
	head, err := io.ReadAll(io.LimitReader(requestBody{body, limitedConnOf(r)}, maxFormFieldsSize))
	if err != nil {
		return nil, err
	}
	r.Request.SetBodyStream(io.MultiReader(bytes.NewReader(head), body), size)
	var form *utils.MpParseResult
	parser, err := utils.NewMultipartParser(bytes.NewReader(head), formBoundary(r), int64(size))
	if err == nil {
		form, err = parser.Parse()
	}
	switch {
	case err == nil:
		r.SetUserValue(peekedFormContextKey{}, head)
		return form.Fields, nil
	case len(head) < size:
		return nil, badRequest("MaxPostPreDataLengthExceededError",
			"The form is malformed, or its file does not begin within the first 32 KiB.")
	}
	return nil, nil
}

func formBoundary(r *fasthttp.RequestCtx) string {
	_, params, _ := mime.ParseMediaType(string(r.Request.Header.ContentType())) // the library refuses a wrong one
	return strings.TrimSpace(params["boundary"])
}

// readFormFile returns the file of a form, and its size. The library takes the fields after that file for a part of it.
func (c *authorizedRequest) readFormFile(rest io.Reader) (io.Reader, int64, error) {
	boundary := formBoundary(c.httpCtx)
	form := io.MultiReader(strings.NewReader("--"+boundary+"\r\n\r\n"), rest,
		strings.NewReader("\r\n--"+boundary+"--\r\n"))
	parts := multipart.NewReader(form, boundary)
	file, err := parts.NextRawPart()
	if err != nil {
		return nil, 0, errMalformedForm
	}
	buffer := c.Spool.NewBuffer(c.bucket.Tenant)
	c.httpCtx.SetUserValue(formFileContextKey{}, closeAfterRequest(buffer.Close))
	if _, err := io.Copy(buffer, file); err != nil {
		return nil, 0, err
	}
	if err := checkFieldsAfterFile(parts); err != nil {
		return nil, 0, err
	}
	_, err = io.Copy(io.Discard, rest) // a form that is cut off is an error here
	return buffer.Reader(), buffer.Reader().Size(), err
}

// formFileContextKey is the key under which a request keeps the buffer of its file.
type formFileContextKey struct{}

// closeAfterRequest is a value of a request. The HTTP server closes such values when the request has ended.
type closeAfterRequest func()

func (f closeAfterRequest) Close() error { f(); return nil }
