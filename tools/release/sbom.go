package main

import (
	"debug/buildinfo"
	"fmt"
	"os"
	"path/filepath"

	cyclonedx "github.com/CycloneDX/cyclonedx-go"
)

// writeSBOM writes the list of all modules in a program (SBOM), as the Go linker recorded them.
func (r *release) writeSBOM(t target, name, program string) error {
	info, err := buildinfo.ReadFile(program)
	if err != nil {
		return err
	}
	list := cyclonedx.NewBOM()
	list.Metadata = &cyclonedx.Metadata{
		Timestamp: fileModTime.Format("2006-01-02T15:04:05Z"),
		Component: &cyclonedx.Component{
			BOMRef:     name,
			Type:       cyclonedx.ComponentTypeApplication,
			Name:       name,
			Version:    r.version,
			PackageURL: "pkg:golang/github.com/spike-ha/spike-ha@" + r.version,
		},
	}
	parts := []cyclonedx.Component{
		{
			BOMRef:     "go",
			Type:       cyclonedx.ComponentTypeLibrary,
			Name:       "std",
			Version:    info.GoVersion,
			PackageURL: "pkg:golang/std@" + info.GoVersion,
		},
	}
	for _, m := range info.Deps {
		if m.Replace != nil {
			m = m.Replace
		}
		url := "pkg:golang/" + m.Path + "@" + m.Version
		parts = append(parts, cyclonedx.Component{
			BOMRef:     url,
			Type:       cyclonedx.ComponentTypeLibrary,
			Name:       m.Path,
			Version:    m.Version,
			PackageURL: url,
		})
	}
	list.Components = &parts
	if err := os.MkdirAll(r.out, 0o755); err != nil {
		return err
	}
	file, err := os.Create(filepath.Join(r.out, fmt.Sprintf("%s_%s_%s_%s.sbom.json", name, r.version, t.os, t.arch)))
	if err != nil {
		return err
	}
	defer file.Close()
	return cyclonedx.NewBOMEncoder(file, cyclonedx.BOMFileFormatJSON).SetPretty(true).Encode(list)
}
