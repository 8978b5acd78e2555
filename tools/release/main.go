// Command release builds everything that a release consists of: archives with the programs, images,
// a Debian package, lists of their parts, and checksums. The same source gives the same bytes.
//
//	release -version v0.1.0 -out dist
package main

import (
	"crypto/sha256"
	"encoding/hex"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// fileModTime is the time of every file.
var fileModTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// target is a platform, and the programs that it gets.
type target struct {
	os, arch string
	programs []string
}

var targets = []target{
	{"linux", "amd64", []string{"nexus", "keeper", "spikectl"}},
	{"linux", "arm64", []string{"nexus", "keeper", "spikectl"}},
	{"darwin", "amd64", []string{"spikectl"}},
	{"darwin", "arm64", []string{"spikectl"}},
}

// release is what all parts need.
type release struct {
	version     string // v0.1.0
	root        string // of the source
	out         string
	sharedFiles []file // manuals, completions and documents, which are the same everywhere
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("release: ")
	r := release{}
	flag.StringVar(&r.version, "version", "", "version, such as v0.1.0")
	flag.StringVar(&r.root, "root", ".", "directory of the source")
	flag.StringVar(&r.out, "out", "dist", "directory of the results, which is replaced")
	only := flag.String("only", "", "build only this platform, such as linux/amd64")
	flag.Parse()
	if err := r.run(*only); err != nil {
		log.Fatal(err)
	}
}

func (r *release) run(only string) (err error) {
	if !strings.HasPrefix(r.version, "v") {
		return fmt.Errorf("-version %q does not begin with v", r.version)
	}
	if err := os.RemoveAll(r.out); err != nil {
		return err
	}
	if r.sharedFiles, err = r.documents(); err != nil {
		return err
	}
	for _, t := range targets {
		if only != "" && only != t.os+"/"+t.arch {
			continue
		}
		if err := r.build(t); err != nil {
			return fmt.Errorf("%s/%s: %w", t.os, t.arch, err)
		}
	}
	if err := r.writeManifest(); err != nil {
		return err
	}
	return r.writeChecksums()
}

// build makes everything for one platform.
func (r *release) build(t target) error {
	bin, err := os.MkdirTemp("", "release")
	if err != nil {
		return err
	}
	defer os.RemoveAll(bin)
	var programs []file
	for _, name := range t.programs {
		path := filepath.Join(bin, name)
		cmd := exec.Command("go",
			"build", "-trimpath", "-buildvcs=false", "-ldflags",
			"-s -w -X github.com/spike-ha/spike-ha/internal/daemon/version.Release="+r.version, "-o", path,
			"./cmd/"+name)
		cmd.Dir, cmd.Stderr = r.root, os.Stderr
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS="+t.os, "GOARCH="+t.arch, "GOEXPERIMENT=runtimesecret")
		if err := cmd.Run(); err != nil {
			return err
		}
		program, err := read(path, "bin/"+name)
		if err != nil {
			return err
		}
		programs = append(programs, program)
		if err := r.writeSBOM(t, name, path); err != nil {
			return err
		}
	}
	name := fmt.Sprintf("spike-ha_%s_%s_%s", r.version, t.os, t.arch)
	if err := r.writeArchive(name, append(slices.Clone(programs), r.sharedFiles...)); err != nil {
		return err
	}
	if t.os != "linux" {
		return nil
	}
	for _, p := range programs {
		if err := r.writeImage(t, p); err != nil {
			return err
		}
	}
	return r.writeDebianPackage(t, programs)
}

// documents returns the files that are the same on all platforms.
func (r *release) documents() (all []file, err error) {
	for name, make := range map[string]func() (string, error){
		"spikectl": cli.ManPage, "nexus": manualOf(node.NewApp(io.Discard)), "keeper": manualOf(keeper.App(io.Discard)),
	} {
		text, err := make()
		if err != nil {
			return nil, err
		}
		all = append(all, file{"man/" + name + ".1", 0o644, []byte(text)})
	}
	for _, shell := range []string{"bash", "zsh", "fish"} {
		script, err := cli.CompletionScript(shell)
		if err != nil {
			return nil, err
		}
		all = append(all, file{"completions/spikectl." + shell, 0o644, []byte(script)})
	}
	for _, top := range []string{"LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md", "docs", "deploy"} {
		err := filepath.WalkDir(filepath.Join(r.root, top), func(path string, d os.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			name, err := filepath.Rel(r.root, path)
			if err != nil {
				return err
			}
			document, err := read(path, name)
			document.mode = 0o644
			all = append(all, document)
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	slices.SortFunc(all, func(a, b file) int { return strings.Compare(a.name, b.name) })
	return all, nil
}

func manualOf(program *urfave.App) func() (string, error) {
	return func() (string, error) { return program.ToManWithSection(1) }
}

// writeChecksums writes SHA256SUMS, which "sha256sum --check" reads.
func (r *release) writeChecksums() error {
	entries, err := os.ReadDir(r.out)
	if err != nil {
		return err
	}
	var sums strings.Builder
	for _, e := range entries {
		content, err := os.ReadFile(filepath.Join(r.out, e.Name()))
		if err != nil {
			return err
		}
		sum := sha256.Sum256(content)
		fmt.Fprintf(&sums, "%s  %s\n", hex.EncodeToString(sum[:]), e.Name())
	}
	return os.WriteFile(filepath.Join(r.out, "SHA256SUMS"), []byte(sums.String()), 0o644)
}
