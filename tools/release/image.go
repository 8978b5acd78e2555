package main

import (
	"bytes"
	"fmt"
	"io"
	"path"
	"path/filepath"

	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
)

// writeImage writes an image with nothing but one static program, which runs without rights. "podman load"
// and "ctr images import" read it.
func (r *release) writeImage(t target, program file) error {
	program.name = path.Base(program.name)
	var content bytes.Buffer
	if err := writeTar(&content, []file{program}); err != nil {
		return err
	}
	layer, err := tarball.LayerFromOpener(func() (io.ReadCloser, error) {
		return io.NopCloser(bytes.NewReader(content.Bytes())), nil
	})
	if err != nil {
		return err
	}
	image, err := mutate.AppendLayers(empty.Image, layer)
	if err != nil {
		return err
	}
	config, err := image.ConfigFile()
	if err != nil {
		return err
	}
	config = config.DeepCopy()
	config.OS, config.Architecture, config.Created = t.os, t.arch, v1.Time{Time: fileModTime}
	config.Config = v1.Config{User: "65532:65532", Entrypoint: []string{"/" + program.name}, Labels: map[string]string{
		"org.opencontainers.image.source":   "https://github.com/spike-ha/spike-ha",
		"org.opencontainers.image.version":  r.version,
		"org.opencontainers.image.licenses": "Apache-2.0",
	}}
	if image, err = mutate.ConfigFile(image, config); err != nil {
		return err
	}
	tag, err := name.NewTag("ghcr.io/spike-ha/" + program.name + ":" + r.version)
	if err != nil {
		return err
	}
	return tarball.WriteToFile(filepath.Join(r.out, fmt.Sprintf("%s_%s_%s.image.tar", program.name, r.version, t.arch)),
		tag, image)
}
