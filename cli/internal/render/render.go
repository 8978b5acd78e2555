// Package render fills Go templates with the values of secrets.
//
// A missing secret or key is an error, never an empty text. Errors show places in templates, and no values.
package render

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"text/template"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

// Template is a parsed template. It is not safe for concurrent use.
type Template struct{ parsed *template.Template }

// Parse parses a template of text/template. Errors begin with name. The template can use these functions:
//
//	secret PATH KEY   the value of a key
//	secrets PATH      all keys and values of a secret, as a map
//	json VALUE        a text or such a map as JSON, which YAML reads too
//	base64 TEXT       standard base64
//	indent N TEXT     the text with N spaces before each line
//	trim TEXT         the text without space around it
func Parse(name, text string) (*Template, error) {
	parsed, err := template.New(name).Option("missingkey=error").Funcs(templateFuncs(nil)).Parse(text)
	if err != nil {
		return nil, err
	}
	return &Template{parsed}, nil
}

// Render returns the filled template. The error wraps that of read.
func (t *Template) Render(read func(path string) (secret.Values, error)) ([]byte, error) {
	var out bytes.Buffer
	if err := t.parsed.Funcs(templateFuncs(read)).Execute(&out, map[string]string{}); err != nil {
		return nil, redactSecretValues(err)
	}
	return out.Bytes(), nil
}

// templateFuncError is an error of a function of this package. It holds no value.
type templateFuncError struct{ error }

func (e templateFuncError) Unwrap() error { return e.error }

// secretFreeErrorRegexp matches the messages of text/template that hold only names and types.
var secretFreeErrorRegexp = regexp.MustCompile(
	`^(?:map has no entry for key|wrong number of args|wrong type for value|can't evaluate field|template ")`)

// redactSecretValues removes the details of an error unless they are known to be safe. Some quote a value, such as
// "range can't iterate over VALUE".
func redactSecretValues(err error) error {
	place, detail, _ := strings.Cut(err.Error(), ">: ")
	if errors.As(err, new(templateFuncError)) || secretFreeErrorRegexp.MatchString(detail) {
		return err
	}
	return fmt.Errorf("%s>: the template action cannot be applied to this value", place)
}

func templateFuncs(read func(string) (secret.Values, error)) template.FuncMap {
	secrets := func(path string) (map[string]string, error) {
		values, err := read(path)
		if err != nil {
			return nil, templateFuncError{err}
		}
		texts := map[string]string{}
		for key, value := range values {
			texts[key] = string(value.Bytes())
		}
		return texts, nil
	}
	return template.FuncMap{
		"secrets": secrets,
		"secret": func(path, key string) (string, error) {
			texts, err := secrets(path)
			if err != nil {
				return "", err
			}
			return lookUp(texts, key)
		},
		"index":  lookUp, // the built-in one returns "" for a missing key
		"json":   encodeJSON,
		"base64": func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) },
		"trim":   strings.TrimSpace,
		"indent": func(n int, text string) string {
			var b strings.Builder
			for line := range strings.Lines(text) {
				b.WriteString(strings.Repeat(" ", n) + line)
			}
			return b.String()
		},
	}
}

func lookUp(texts map[string]string, key string) (string, error) {
	text, ok := texts[key]
	if !ok {
		return "", templateFuncError{secret.Errorf(secret.CodeNotFound, "the secret has no such key")}
	}
	return text, nil
}

func encodeJSON(value any) (string, error) {
	if !utf8.ValidString(fmt.Sprint(value)) { // the encoder would replace such bytes
		return "", templateFuncError{errors.New("the value is binary, which JSON cannot hold; use base64")}
	}
	encoded, err := secret.EncodeJSON(value)
	return string(encoded), err
}
