// Package secret is the vocabulary of SPIKE HA: paths, versions, callers, permissions,
// patterns, policies and error codes.
//
// The packages that deal with secrets import it. It imports no other package of this module and
// does no I/O.
//
// A name returned by a Parse function is canonical: equal names are equal byte for byte. No
// later layer normalizes, folds or unescapes a name, so a policy and the storage always agree
// on it. Other stores had vulnerabilities because of such differences (CVE-2026-3605,
// CVE-2025-64761).
package secret
