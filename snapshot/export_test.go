package snapshot

import "os"

const LookEvery = commitSampleInterval

// Look reads the commit index once, as Run does regularly.
func (c *CommitTracker) Look() { c.sample() }

// OnSync replaces fsync by f.
func (d *DirectoryBucket) OnSync(f func(*os.File) error) { d.fsync = f }
