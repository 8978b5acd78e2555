package objects

import "fmt"

// String describes the request for a log, without its credentials.
func (r AddRequest) String() string { return fmt.Sprintf("add %.64q in %.2q", r.Name, r.Country) }

// String describes the request for a log.
func (r DrainRequest) String() string {
	return fmt.Sprintf("drain %.64q, cancel: %t", r.Name, r.Cancel)
}

// String describes the request for a log.
func (r RemoveRequest) String() string {
	return fmt.Sprintf("remove %.64q, force: %t", r.Name, r.Force)
}
