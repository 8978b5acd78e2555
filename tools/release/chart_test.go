package main

import (
	"slices"
	"strings"
	"testing"

	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	"sigs.k8s.io/yaml"
)

// objects returns the objects of the chart by kind and name.
func objects(t *testing.T, values map[string]any) (objects map[string]string, err error) {
	t.Helper()
	files, err := render("../..", "", values)
	if err != nil {
		return nil, err
	}
	objects = map[string]string{}
	for name, text := range files {
		for _, document := range strings.Split("\n"+text, "\n---\n") {
			var head struct {
				Kind     string
				Metadata struct{ Name string }
			}
			if err := yaml.Unmarshal([]byte(document), &head); err != nil {
				t.Fatalf("%s: %v\n%s", name, err, document)
			}
			if head.Kind != "" {
				objects[head.Kind+" "+head.Metadata.Name] = document
			}
		}
	}
	return objects, nil
}

// Every object of the chart is one that Kubernetes knows, with no field that it does not know. All
// pods meet the restricted profile.
func TestChart(t *testing.T) {
	t.Parallel()
	everything := map[string]any{
		"archive":    map[string]any{"url": "s3://bucket/spike", "credentialsSecret": "archive"},
		"monitoring": map[string]any{"serviceMonitor": true, "alerts": true, "dashboard": true},
		"nexus":      map[string]any{"storageClass": "fast", "env": map[string]any{"SPIKE_NEXUS_DRAIN_GRACE": "10s"}},
		"image":      map[string]any{"pullSecrets": []any{map[string]any{"name": "registry"}}},
	}
	stores := map[string]any{
		"archive": map[string]any{
			"url":            []any{"s3://a/spike", "s3://b/spike", "s3://c/spike"},
			"quorum":         2,
			"profilesSecret": "archive",
		},
	}
	for name, values := range map[string]map[string]any{
		"default":        {},
		"everything":     everything,
		"several stores": stores,
	} {
		objects, err := objects(t, values)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		for id, text := range objects {
			kind, _, _ := strings.Cut(id, " ")
			var object any
			var pod *corev1.PodSpec
			switch kind {
			case "StatefulSet":
				s := &appsv1.StatefulSet{}
				object, pod = s, &s.Spec.Template.Spec
			case "Job":
				j := &batchv1.Job{}
				object, pod = j, &j.Spec.Template.Spec
			case "Service":
				object = &corev1.Service{}
			case "ServiceAccount":
				object = &corev1.ServiceAccount{}
			case "ConfigMap":
				object = &corev1.ConfigMap{}
			case "PodDisruptionBudget":
				object = &policyv1.PodDisruptionBudget{}
			case "NetworkPolicy":
				object = &networkingv1.NetworkPolicy{}
			case "ClusterSPIFFEID", "ServiceMonitor", "PrometheusRule": // of other projects
				object = &map[string]any{}
			default:
				t.Errorf("%s: an unexpected %s", name, id)
				continue
			}
			if err := yaml.UnmarshalStrict([]byte(text), object); err != nil {
				t.Errorf("%s: %s: %v\n%s", name, id, err, text)
			}
			if pod != nil {
				checkRestricted(t, id, pod)
			}
		}
		for _, id := range []string{
			"StatefulSet spike-nexus", "StatefulSet spike-keeper", "Service spike", "Job spike-bootstrap",
		} {
			if objects[id] == "" {
				t.Errorf("%s: there is no %s", name, id)
			}
		}
		if name == "several stores" &&
			!strings.Contains(objects["StatefulSet spike-nexus"], `"s3://a/spike,s3://b/spike,s3://c/spike"`) {
			t.Error("the peers do not get all stores")
		}
		if name == "default" && len(objects) != 16 {
			t.Errorf("%d objects", len(objects))
		}
	}
}

// checkRestricted compares a pod with the restricted profile of Pod Security, and with what we promise
// beyond it.
func checkRestricted(t *testing.T, id string, pod *corev1.PodSpec) {
	s := pod.SecurityContext
	if s == nil || !*s.RunAsNonRoot || s.SeccompProfile.Type != corev1.SeccompProfileTypeRuntimeDefault ||
		*pod.AutomountServiceAccountToken || *pod.EnableServiceLinks {
		t.Errorf("%s has rights: %+v", id, s)
	}
	for _, c := range pod.Containers {
		s := c.SecurityContext
		if s == nil || *s.AllowPrivilegeEscalation || !*s.ReadOnlyRootFilesystem ||
			!slices.Contains(s.Capabilities.Drop, "ALL") {
			t.Errorf("%s: %s has rights: %+v", id, c.Name, s)
		}
	}
}

// Values that would make a broken cluster are refused, with the reason.
func TestChartRefuses(t *testing.T) {
	t.Parallel()
	for want, values := range map[string]map[string]any{
		"replicas":                    {"nexus": map[string]any{"replicas": 2}},
		"replica":                     {"nexus": map[string]any{"replica": 3}},
		"url":                         {"archive": map[string]any{"url": "gs://bucket"}},
		"url/1":                       {"archive": map[string]any{"url": []any{"s3://bucket", "gs://bucket"}}},
		"additional properties 'typo": {"typo": true},
	} {
		if _, err := objects(t, values); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", values, err)
		}
	}
}
