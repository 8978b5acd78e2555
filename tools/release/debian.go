package main

import (
	"bytes"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/goreleaser/nfpm/v2"
	_ "github.com/goreleaser/nfpm/v2/deb" // registers the format
	"github.com/goreleaser/nfpm/v2/files"
)

// writeDebianPackage writes a package with the programs, the units, manuals and completions.
func (r *release) writeDebianPackage(t target, programs []file) error {
	dir, err := os.MkdirTemp("", "debian")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	contents := files.Contents{
		{
			Destination: "/etc/spike",
			Type:        files.TypeDir,
			FileInfo:    &files.ContentFileInfo{Mode: 0o755, MTime: fileModTime},
		},
	}
	for _, f := range append(programs[:len(programs):len(programs)], r.sharedFiles...) {
		place := debianPathOf(f.name)
		if place == "" {
			continue
		}
		source := filepath.Join(dir, strings.ReplaceAll(f.name, "/", "_"))
		if err := os.WriteFile(source, f.content, 0o600); err != nil {
			return err
		}
		contents = append(contents, &files.Content{
			Source:      source,
			Destination: place,
			FileInfo:    &files.ContentFileInfo{Mode: os.FileMode(f.mode), MTime: fileModTime},
		})
	}
	installed := filepath.Join(dir, "installed")
	if err := os.WriteFile(installed, []byte("#!/bin/sh\n[ ! -d /run/systemd/system ] || systemctl daemon-reload\n"),
		0o600); err != nil {
		return err
	}
	info := nfpm.WithDefaults(&nfpm.Info{
		Name:         "spike-ha",
		Arch:         t.arch,
		Platform:     t.os,
		Version:      r.version,
		MTime:        fileModTime,
		Maintainer:   "SPIKE HA <maintainers@spike.ist>",
		Homepage:     "https://github.com/spike-ha/spike-ha",
		License:      "Apache-2.0",
		Section:      "admin",
		Description:  "highly available secrets store behind SPIFFE identities",
		Overridables: nfpm.Overridables{Contents: contents, Scripts: nfpm.Scripts{PostInstall: installed}},
	})
	if err := nfpm.PrepareForPackager(info, "deb"); err != nil {
		return err
	}
	packager, err := nfpm.Get("deb")
	if err != nil {
		return err
	}
	var deb bytes.Buffer
	if err := packager.Package(info, &deb); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(r.out, packager.ConventionalFileName(info)), deb.Bytes(), 0o644)
}

// debianPathOf returns where a file of the release belongs on a Debian system. Documents stay out.
func debianPathOf(name string) string {
	dir, base := path.Split(name)
	switch dir {
	case "bin/":
		return "/usr/bin/" + base
	case "man/":
		return "/usr/share/man/man1/" + base
	case "deploy/systemd/":
		return "/lib/systemd/system/" + base
	}
	switch name {
	case "completions/spikectl.bash":
		return "/usr/share/bash-completion/completions/spikectl"
	case "completions/spikectl.zsh":
		return "/usr/share/zsh/vendor-completions/_spikectl"
	case "completions/spikectl.fish":
		return "/usr/share/fish/vendor_completions.d/spikectl.fish"
	case "LICENSE":
		return "/usr/share/doc/spike-ha/copyright"
	}
	return ""
}
