// Package types has the requests, responses, routes and headers of the HTTP API. Servers and clients share it. It
// imports only package secret.
//
// Native routes take a POST with a JSON object, except those marked GET and the streams. Names of secrets are secret
// too, and a body does not end up in the logs of proxies, unlike a URL.
package types
