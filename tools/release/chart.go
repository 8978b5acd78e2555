package main

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"helm.sh/helm/v3/pkg/chart/loader"
	"helm.sh/helm/v3/pkg/chartutil"
	"helm.sh/helm/v3/pkg/engine"
)

// render returns the files of the chart, filled in, by their names.
func render(root, version string, values map[string]any) (map[string]string, error) {
	chart, err := loader.Load(filepath.Join(root, "deploy/helm/spike-ha"))
	if err != nil {
		return nil, err
	}
	if version != "" {
		chart.Metadata.AppVersion = version
	}
	all, err := chartutil.ToRenderValues(chart, values,
		chartutil.ReleaseOptions{Name: "spike", Namespace: "spike", IsInstall: true}, chartutil.DefaultCapabilities)
	if err != nil {
		return nil, err
	}
	files, err := engine.Render(chart, all)
	maps.DeleteFunc(files, func(name, _ string) bool { return strings.HasSuffix(name, "NOTES.txt") })
	return files, err
}

// writeManifest writes the chart with its default values as one file, for those who do not use Helm.
func (r *release) writeManifest() error {
	files, err := render(r.root, r.version, nil)
	if err != nil {
		return err
	}
	text := "# kubectl create namespace spike && kubectl apply --namespace spike -f THIS_FILE\n"
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if content := strings.TrimSpace(files[name]); content != "" {
			text += "---\n" + strings.TrimPrefix(content, "---\n") + "\n"
		}
	}
	return os.WriteFile(filepath.Join(r.out, fmt.Sprintf("spike-ha_%s_kubernetes.yaml", r.version)), []byte(text),
		0o644)
}
