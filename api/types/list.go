package types

// RouteSecretList lists the names of secrets.
const RouteSecretList = "/v1/secrets/list"

// ListRequest selects the names that begin with Prefix and follow After, in the order of their
// bytes.
type ListRequest struct {
	Prefix string `json:"prefix"`
	// Folders selects one level. What lies deeper is folded into names that end with a slash. A
	// secret "a" and a folder "a/" may both exist.
	Folders bool `json:"folders,omitempty"`
	// Limit is the largest number of names in the response, at most 10,000. 0 means 1,000.
	Limit int `json:"limit,omitempty"`
	// After is the last name of the page before, from any peer. The name need not exist any more.
	After string `json:"after,omitempty"`
}

// ListResponse holds one page of names, sorted by their bytes. If More is set, others follow.
type ListResponse struct {
	Keys  []string `json:"keys"`
	Index uint64   `json:"index"`
	More  bool     `json:"more,omitempty"`
}
