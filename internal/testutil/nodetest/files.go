package nodetest

import (
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// WriteCAFile writes the authorities of the cluster as PEM.
func (c *Cluster) WriteCAFile(name string) {
	c.T.Helper()
	authorities, err := c.Authority.Bundle().Marshal()
	if err := errors.Join(err, durable.Replace(name, authorities)); err != nil {
		c.T.Fatal(err)
	}
}

// WriteSVIDFiles writes an SVID for a SPIFFE path, and its key, as PEM.
func (c *Cluster) WriteSVIDFiles(path, certFile, keyFile string) {
	c.T.Helper()
	svid, err := c.Authority.IssueSVID(path, time.Hour)
	if err != nil {
		c.T.Fatal(err)
	}
	chain, key, err := svid.Marshal()
	if err := errors.Join(err, durable.Replace(certFile, chain), durable.Replace(keyFile, key)); err != nil {
		c.T.Fatal(err)
	}
}
