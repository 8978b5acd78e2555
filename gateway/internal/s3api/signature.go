package s3api

import (
	"bufio"
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
)

// The gateway checks signatures with the library's functions, but before the library's routes. So it knows the caller
// before it reads a body, and it can rewrite a request after the check.

// defaultRegion is the region of responses to requests that name none.
const defaultRegion = "us-east-1"

// errSignatureVersion2 is S3's refusal of that version, with the next step in one more element.
var errSignatureVersion2 = errorWithHint{
	s3err.GetAPIError(s3err.ErrUnsupportedAuthorizationMechanism),
	"Sign with Signature Version 4. For the AWS CLI and boto3, run: aws configure set s3.signature_version s3v4",
}

// errorWithHint keeps the code and the message of S3, which some clients compare.
type errorWithHint struct {
	s3err.APIError
	hint string // text that needs no escaping in XML
}

func (e errorWithHint) XMLBody(requestID, hostID string) []byte {
	return bytes.Replace(e.APIError.XMLBody(requestID, hostID),
		[]byte("</Message>"), []byte("</Message><Hint>"+e.hint+"</Hint>"), 1)
}

// useSigningRegion returns the region that a signature must have, and makes the response name it. Without a configured
// region it is the one in the credential, which has the form KEY/DATE/REGION/s3/aws4_request.
func (s *Server) useSigningRegion(ctx fiber.Ctx, credential string) string {
	var claimed string
	if scope, err := utils.ParseCredentials(credential, s3err.MalformedAuth); err == nil {
		claimed = strings.Clone(scope.Region)
	}
	region := cmp.Or(s.handler.Region, claimed, defaultRegion)
	utils.ContextKeyRegion.Set(ctx, region)
	return region
}

// credentialOf returns the credential that a request claims in its URL or its headers, or "".
func credentialOf(r *fasthttp.RequestCtx) string {
	if credential := r.QueryArgs().Peek("X-Amz-Credential"); len(credential) > 0 {
		return string(credential)
	}
	_, rest, _ := strings.Cut(string(r.Request.Header.Peek("Authorization")), "Credential=")
	credential, _, _ := strings.Cut(rest, ",")
	return strings.TrimSpace(credential)
}

// verifySignature checks the signature in the URL or the headers. It lets an unsigned request pass without an account,
// so every operation refuses that request. A body that must be streamed is then in utils.ContextKeyBodyReader, which
// checks it at its end.
func (s *Server) verifySignature(ctx fiber.Ctx, t requestTarget) error {
	r, authorization := ctx.RequestCtx(), ctx.Get("Authorization")
	region := s.useSigningRegion(ctx, credentialOf(r))
	switch {
	case utils.IsPresignedURLAuthV2(ctx) || strings.HasPrefix(authorization, "AWS "):
		return errSignatureVersion2
	case utils.IsPresignedURLAuth(ctx):
		return s.verifyPresignedURL(ctx, t, region)
	case authorization == "":
		return nil
	case !isUpload(r, t) && utils.IsStreamingPayload(ctx.Get("X-Amz-Content-Sha256")):
		return s3err.GetAPIError(s3err.ErrInvalidSHA256PayloadUsage)
	}
	isStreamed := isUpload(r, t) || r.Request.Header.ContentLength() > maxPrefetchedBodyBytes
	needsPayloadHash := !r.IsHead() && (t.key != "" || !isSubresourceGet(r, "acl")) // as in the library's routes
	err := middlewares.VerifyV4Signature(s.placeholderRootUser, s.signingKeys, region, isStreamed, needsPayloadHash,
		t.bucket == "")(ctx)
	if err == nil {
		utils.ContextKeyAuthenticated.Set(ctx, true)
	} else if s.handler.Region != "" {
		ctx.Set("x-amz-bucket-region", region) // a client that signed for another region can try again
	}
	return err
}

// presignedDateContextKey is the key under which a request keeps the date of its presigned URL.
type presignedDateContextKey struct{}

func (s *Server) verifyPresignedURL(ctx fiber.Ctx, t requestTarget, region string) error {
	r := ctx.RequestCtx()
	if err := middlewares.VerifyPresignedV4Signature(s.placeholderRootUser, s.signingKeys, region,
		false)(ctx); err != nil {
		return err
	}
	r.SetUserValue(presignedDateContextKey{}, queryParam(r, "X-Amz-Date"))
	if err := moveSignedParamsToHeaders(r); err != nil {
		return err
	}
	if isUpload(r, t) && ctx.Get("Content-Length") == "" {
		return s3err.GetAPIError(s3err.ErrMissingContentLength)
	}
	utils.ContextKeyBodyReader.Set(ctx, r.RequestBodyStream())
	return nil
}

// signatureParams are the parameters of a presigned URL that ask nothing of the operation, in lower case.
var signatureParams = strings.Fields("x-amz-algorithm x-amz-credential x-amz-date x-amz-expires x-amz-security-token " +
	"x-amz-signature x-amz-signedheaders x-amz-content-sha256 x-amz-sdk-checksum-algorithm x-amz-user-agent")

var headerNamePattern = regexp.MustCompile("^[a-z0-9!#$%&'*+.^_`|~-]+$") // RFC 9110, section 5.1

// moveSignedParamsToHeaders takes all x-amz-… parameters out of a presigned URL. SDKs put headers there, such as
// metadata. These become headers again, so that operations and policies see one form of each request.
func moveSignedParamsToHeaders(r *fasthttp.RequestCtx) error {
	var names []string
	headers := map[string]string{}
	for key, valueBytes := range r.QueryArgs().All() {
		name, value := strings.ToLower(string(key)), string(valueBytes)
		if !strings.HasPrefix(name, "x-amz-") {
			continue
		}
		names = append(names, string(key))
		_, isRepeated := headers[name]
		switch sent := r.Request.Header.PeekAll(name); {
		case slices.Contains(signatureParams, name):
		case name == "x-amz-checksum-crc32" && value == "AAAAAA==": // SDKs presign an upload as if it were empty
		case !headerNamePattern.MatchString(name) || strings.ContainsFunc(value, unicode.IsControl) || isRepeated ||
			slices.ContainsFunc(sent, func(other []byte) bool { return string(other) != value }):
			return badRequest("InvalidArgument",
				"The URL parameter "+escapeObjectKey(name)+
					" is not a valid header, or the request has another value for it.")
		case len(sent) == 0:
			headers[name] = value
		}
	}
	for _, name := range names {
		r.QueryArgs().Del(name)
	}
	return addHeaders(&r.Request.Header, headers)
}

// addHeaders parses a request's head again, with more headers. The library reads metadata from the raw head.
func addHeaders(h *fasthttp.RequestHeader, headers map[string]string) error {
	if len(headers) == 0 {
		return nil
	}
	head := fmt.Appendf(nil, "%s %s %s\r\n", h.Method(), h.RequestURI(), h.Protocol())
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		head = fmt.Appendf(head, "%s: %s\r\n", name, headers[name])
	}
	head = append(head, h.RawHeaders()...)
	if h.Read(bufio.NewReaderSize(bytes.NewReader(head), len(head))) != nil {
		h.SetConnectionClose() // the length of the body is lost
		return s3err.GetAPIError(s3err.ErrCannotParseHTTPRequest)
	}
	return nil
}
