// Package api is the HTTP pipeline of a peer. It knows no protocol: a Protocol is a value that package node mounts.
//
// Every request takes the same steps:
//
//  1. Match it with one Route, on the path as it was sent: without unescaping, cleaning or redirects.
//  2. Reject it if the peer is in a State in which the route is not served.
//  3. Authenticate it, once, with the function of the route's protocol. All later steps use that caller.
//  4. Read its body, within the caller's memory budget (budget.go).
//  5. Wait for a slot in the caller's queue (admission.go).
//  6. Run the route's handler, which decodes the body, calls package store and encodes the response.
//
// Neither the pipeline nor a protocol decides on access. No peer forwards a request for a client.
package api
