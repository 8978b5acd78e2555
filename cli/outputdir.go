package cli

import (
	"bytes"
	"io/fs"
	"maps"
	"os/user"
	"strconv"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/atomicdir"
)

// fileAccessFlags are the flags of each command that writes values as files.
func fileAccessFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{Name: "owner", Usage: "`USER` that owns the files, by name or number"},
		&cli.StringFlag{Name: "group", Usage: "`GROUP` of the files, by name or number"},
		&cli.StringFlag{Name: "mode", DefaultText: "600, or 640 with --group", Usage: "octal `MODE` of the files"},
	}
}

// parseFileAccess returns what fileAccessFlags say. They are refused without the flag that asks for files.
func parseFileAccess(c *cli.Context, filesFlag string) (atomicdir.Access, error) {
	access := atomicdir.Access{UID: -1, GID: -1, Mode: 0o600}
	if !c.IsSet(filesFlag) && (c.IsSet("owner") || c.IsSet("group") || c.IsSet("mode")) {
		return access, usageErrorf("--owner, --group and --mode require --%s", filesFlag)
	}
	var err error
	if name := c.String("owner"); c.IsSet("owner") {
		if found, err := user.Lookup(name); err == nil {
			name = found.Uid
		}
		if access.UID, err = parseOwnerID("owner", name); err != nil {
			return access, err
		}
	}
	if name := c.String("group"); c.IsSet("group") {
		if found, err := user.LookupGroup(name); err == nil {
			name = found.Gid
		}
		if access.GID, err = parseOwnerID("group", name); err != nil {
			return access, err
		}
		access.Mode = 0o640
	}
	if c.IsSet("mode") {
		mode, err := strconv.ParseUint(c.String("mode"), 8, 9)
		if err != nil {
			return access, usageErrorf("--mode %q is not an octal mode up to 777, such as 640", c.String("mode"))
		}
		access.Mode = fs.FileMode(mode)
	}
	return access, nil
}

func parseOwnerID(flag, text string) (int, error) {
	id, err := strconv.ParseUint(text, 10, 31)
	if err != nil {
		return 0, usageErrorf("--%s %q is not known on this machine; give its number", flag, text)
	}
	return int(id), nil
}

// outputDir is a directory whose files a command replaces.
type outputDir struct {
	path             string
	access           atomicdir.Access
	lastWrittenFiles map[string][]byte // the files of the last successful update
}

// update makes files the content of the directory, unless the last update did that.
func (d *outputDir) update(files map[string][]byte) (isChanged bool, err error) {
	if d.lastWrittenFiles != nil && maps.EqualFunc(files, d.lastWrittenFiles, bytes.Equal) {
		return false, nil
	}
	if err := atomicdir.Write(d.path, files, d.access); err != nil {
		return false, markLocalError(err)
	}
	d.lastWrittenFiles = files
	return true, nil
}
