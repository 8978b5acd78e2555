package s3api

import (
	"encoding/xml"
	"net/http"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// serveCustomRoutes serves the operations that the library lacks, behind the checks that its own routes have. It leaves
// all others to the library.
func (o *handler) serveCustomRoutes(ctx fiber.Ctx) error {
	if operationOf(ctx.RequestCtx()).serve == nil {
		return ctx.Next()
	}
	return controllers.ProcessHandlers(o.serveCustomOperation, "", &controllers.Services{},
		middlewares.BucketObjectNameValidator(),
		func(ctx fiber.Ctx) error { // an unsigned request must not learn whether the bucket exists
			return failIf(nil, !utils.ContextKeyAuthenticated.IsSet(ctx), s3err.ErrAccessDenied)
		},
		verifyChecksumsOfPut,
		middlewares.ParseAcl(o))(ctx)
}

func verifyChecksumsOfPut(ctx fiber.Ctx) error {
	if !ctx.RequestCtx().IsPut() {
		return nil
	}
	return middlewares.VerifyChecksums(false, false, false)(ctx)
}

func (o *handler) serveCustomOperation(ctx fiber.Ctx) (response *controllers.Response, err error) {
	defer o.translateError(&err)
	if response, err = operationOf(ctx.RequestCtx()).serve(o, ctx); err != nil || response == nil {
		response = &controllers.Response{}
	}
	return response, err
}

// authorizeRoute is authorizeObject for the bucket or object in the path of an own route.
func (o *handler) authorizeRoute(ctx fiber.Ctx, action authz.Action) (*authorizedRequest, error) {
	_, key, _ := strings.Cut(strings.TrimPrefix(ctx.Path(), "/"), "/")
	return o.authorizeObject(ctx.RequestCtx(), action, ctx.Params("bucket"), key, ctx.Query("versionId"))
}

// xmlDocument is a response whose content is XML already.
type xmlDocument struct {
	XMLName xml.Name
	Content string `xml:",innerxml"`
}

func xmlResponse(root, content string) *controllers.Response {
	return &controllers.Response{
		Data: xmlDocument{xml.Name{Space: "http://s3.amazonaws.com/doc/2006-03-01/", Local: root}, content},
	}
}

// storedXMLResponse returns a document that was stored with its root element.
func storedXMLResponse(text string) (*controllers.Response, error) {
	var stored xmlDocument
	err := xml.Unmarshal([]byte(text), &stored)
	return xmlResponse(stored.XMLName.Local, stored.Content), err
}

func noContent() *controllers.Response {
	return &controllers.Response{MetaOpts: &controllers.MetaOptions{Status: http.StatusNoContent}}
}

// serveConstantSetting returns an operation that reports a setting which no bucket can change.
func serveConstantSetting(
	action authz.Action, root, content string,
) func(*handler, fiber.Ctx) (*controllers.Response, error) {
	return func(o *handler, ctx fiber.Ctx) (*controllers.Response, error) {
		_, err := o.authorizeRoute(ctx, action)
		return xmlResponse(root, content), err
	}
}

// serveSettingDeletion returns an operation that deletes a setting of a bucket.
func serveSettingDeletion(
	action authz.Action, edit func(*catalog.Bucket) error,
) func(*handler, fiber.Ctx) (*controllers.Response, error) {
	return func(o *handler, ctx fiber.Ctx) (*controllers.Response, error) {
		return noContent(), o.updateBucketSettings(ctx.RequestCtx(), action, ctx.Params("bucket"), edit)
	}
}
