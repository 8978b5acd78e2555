package s3api

import (
	"bytes"
	"errors"
	"io"
	"mime"
	"mime/multipart"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
)

const (
	filenameVariable = "${filename}"
	// maxFilenameExpansionBytes is the number of bytes that the file's name may add to the fields of a form.
	maxFilenameExpansionBytes = 8 << 10
)

var errMalformedForm = s3err.GetAPIError(s3err.ErrMalformedPOSTRequest)

// peekedFormContextKey is the key under which a request keeps the beginning of its form, up to the file or further.
type peekedFormContextKey struct{}

// postFormFieldsOf returns the fields of an upload by a form, with their names in lower case. Other requests have none.
func postFormFieldsOf(r *fasthttp.RequestCtx) map[string]string {
	form, _ := r.UserValue(string(utils.ContextKeyObjectPostResult)).(middlewares.PostObjectResult)
	return form.Fields
}

// expandFilename puts the name of a form's file into its fields. As in S3, the form's policy sees the result.
func expandFilename(ctx fiber.Ctx) error {
	r := ctx.RequestCtx()
	fields := postFormFieldsOf(r)
	head, _ := r.UserValue(peekedFormContextKey{}).([]byte)
	filename, err := findFilename(multipart.NewReader(bytes.NewReader(head), formBoundary(r)))
	if err != nil {
		return err
	}
	added := 0
	for name, value := range fields {
		count := strings.Count(value, filenameVariable)
		if added += count * len(filename); count > 0 && (filename == "" || added > maxFilenameExpansionBytes) {
			return badRequest("InvalidArgument",
				"The form uses ${filename}, and the name of its file is missing or too long.")
		}
		fields[name] = strings.ReplaceAll(value, filenameVariable, filename)
	}
	return failIf(nil, !utils.IsObjectNameValid(fields["key"]), s3err.ErrBadRequest)
}

// classifyFormPart returns the name of a field in lower case, and whether the library takes it for the file.
func classifyFormPart(part *multipart.Part) (name, path string, isFile bool) {
	_, params, _ := mime.ParseMediaType(part.Header.Get("Content-Disposition")) // a wrong one names nothing
	name = strings.ToLower(params["name"])
	path, isFile = params["filename"]
	return name, path, isFile || name == "file"
}

// findFilename returns the name of a form's file, without folders. It refuses a repeated field, of which the library
// would keep only the last.
func findFilename(parts *multipart.Reader) (string, error) {
	for seen := map[string]bool{}; ; {
		part, err := parts.NextRawPart()
		if err != nil {
			return "", errMalformedForm
		}
		name, path, isFile := classifyFormPart(part)
		if isFile {
			return path[strings.LastIndexAny(path, `/\`)+1:], nil
		}
		if allowed, _ := allowedFormFields.find(name); seen[name] && !allowed.isRepeatable {
			return "", badRequest("InvalidArgument", describeRequestItem("form field", name)+" is repeated.")
		}
		seen[name] = true
	}
}

// checkFieldsAfterFile refuses a second file, and a setting that comes too late. It allows other fields, such as a
// button's.
func checkFieldsAfterFile(parts *multipart.Reader) error {
	for {
		part, err := parts.NextRawPart()
		if err == io.EOF {
			return nil
		} else if refusal, ok := errors.AsType[s3err.S3Error](err); ok {
			return refusal
		} else if err != nil {
			return errMalformedForm
		}
		name, _, isFile := classifyFormPart(part)
		if _, isField := allowedFormFields.find(name); isFile || isOperationHeader(name) ||
			isField && !strings.HasPrefix(name, "x-ignore-") {
			return badRequest("InvalidArgument",
				describeRequestItem("form field", name)+" follows the file, which must come last.")
		}
	}
}
