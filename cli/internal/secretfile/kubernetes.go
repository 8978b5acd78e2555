package secretfile

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
	"github.com/spike-ha/spike-ha/secret"
)

const kubernetesOpaqueType = "Opaque"

var errNoKubernetesSecret = errors.New("the file contains no Kubernetes Secret (kind: Secret); " +
	"KEY=@FILE stores a whole file as one value")

// yamlMappingValue returns the value of a key of a mapping, or a zero node.
func yamlMappingValue(n *yaml.Node, key string) *yaml.Node {
	for i := 0; n.Kind == yaml.MappingNode && i < len(n.Content); i += 2 {
		if n.Content[i].Value == key {
			return n.Content[i+1]
		}
	}
	return &yaml.Node{}
}

func isManifest(n *yaml.Node) bool {
	return !yamlMappingValue(n, "apiVersion").IsZero() && !yamlMappingValue(n, "kind").IsZero()
}

// parseManifests reads the only Secret among the objects of a file. It skips objects of other kinds.
func parseManifests(documents []*yaml.Node) (File, error) {
	var secrets []*yaml.Node
	for _, document := range documents {
		if !isManifest(document) {
			return File{}, fmt.Errorf("the document in line %d is not a Kubernetes object", document.Line)
		}
		objects := []*yaml.Node{document}
		if yamlMappingValue(document, "kind").Value == "List" {
			objects = yamlMappingValue(document, "items").Content
		}
		for _, object := range objects {
			if yamlMappingValue(object, "kind").Value == "Secret" {
				secrets = append(secrets, object)
			}
		}
	}
	switch len(secrets) {
	case 0:
		return File{}, errNoKubernetesSecret
	case 1:
		return parseKubernetesSecret(secrets[0])
	}
	return File{}, fmt.Errorf("the file contains %d Kubernetes Secrets: put each into a secret of its own",
		len(secrets))
}

// parseKubernetesSecret returns the data and the type. As in Kubernetes, stringData overrides data.
func parseKubernetesSecret(n *yaml.Node) (File, error) {
	for i := 0; i < len(n.Content); i += 2 {
		switch field := n.Content[i].Value; field {
		case "apiVersion", "kind", "metadata", "type", "immutable", "data", "stringData":
		default:
			return File{}, fmt.Errorf("a Kubernetes Secret has no field %q", field)
		}
	}
	secretType, ok := parseKubernetesString(yamlMappingValue(n, "type"))
	if !ok {
		return File{}, errors.New("the type of the Kubernetes Secret is not a string")
	}
	file := File{Values: secret.Values{}, KubernetesType: cmp.Or(secretType, kubernetesOpaqueType)}
	for _, field := range []string{"data", "stringData"} {
		if err := readKubernetesData(file.Values, field, yamlMappingValue(n, field)); err != nil {
			return File{}, err
		}
	}
	return file, nil
}

// readKubernetesData adds the members of the field data or stringData to values.
func readKubernetesData(values secret.Values, field string, n *yaml.Node) error {
	if !n.IsZero() && n.Tag != "!!null" && n.Kind != yaml.MappingNode {
		return fmt.Errorf("the field %s of the Kubernetes Secret is not a mapping", field)
	}
	for i := 0; i < len(n.Content); i += 2 {
		key, keyOK := parseKubernetesString(n.Content[i])
		text, textOK := parseKubernetesString(n.Content[i+1])
		if !keyOK || !textOK || key == "" {
			return fmt.Errorf("the key %q in %s, or its value, is not a string for kubectl: put both in quotes",
				n.Content[i].Value, field)
		}
		if field == "data" {
			b, err := base64.StdEncoding.DecodeString(text)
			if err != nil {
				return fmt.Errorf("the value of %q in data is not base64; stringData takes plain text", key)
			}
			text = string(b)
		}
		values[key] = secret.Text(text)
	}
	return nil
}

// parseKubernetesString returns a string or null as a text. kubectl also takes y and n for booleans, and
// knows more forms of numbers than other parsers.
func parseKubernetesString(n *yaml.Node) (text string, ok bool) {
	if n.IsZero() {
		return "", true
	}
	value, ok := parseYAMLScalar(n)
	text = value.Text()
	isOther := n.Tag == "!!int" || n.Tag == "!!float" || strings.EqualFold(text, "y") || strings.EqualFold(text, "n")
	return text, ok && n.Kind == yaml.ScalarNode && value.IsText() && (n.Style != 0 || !isOther)
}

var (
	kubernetesKeyRegexp  = regexp.MustCompile(`^[-._a-zA-Z0-9]{1,253}$`)
	kubernetesNameRegexp = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$`)
)

// EncodeKubernetes returns the values as the manifest of a Secret with this name and type. If secretType is
// empty, the keys decide: a certificate with its key, the login to a registry, or else Opaque.
func EncodeKubernetes(name, secretType string, values secret.Values) ([]byte, error) {
	if !kubernetesNameRegexp.MatchString(name) || len(name) > 253 {
		return nil, fmt.Errorf("%q is not a valid name for a Kubernetes Secret", name)
	}
	data := map[string]string{}
	for key, value := range values {
		if !kubernetesKeyRegexp.MatchString(key) || key == "." || strings.HasPrefix(key, "..") {
			return nil, fmt.Errorf("%q is not a valid key for a Kubernetes Secret", key)
		}
		data[key] = base64.StdEncoding.EncodeToString(value.Bytes())
	}
	return jsonyaml.Marshal(struct {
		APIVersion string            `json:"apiVersion"`
		Kind       string            `json:"kind"`
		Metadata   map[string]string `json:"metadata"`
		Type       string            `json:"type"`
		Data       map[string]string `json:"data"`
	}{"v1", "Secret", map[string]string{"name": name}, cmp.Or(secretType, impliedKubernetesType(values)), data})
}

func impliedKubernetesType(values secret.Values) string {
	_, hasCertificate := values["tls.crt"]
	_, hasKey := values["tls.key"]
	_, hasLogin := values[".dockerconfigjson"]
	switch {
	case hasCertificate && hasKey:
		return "kubernetes.io/tls"
	case hasLogin:
		return "kubernetes.io/dockerconfigjson"
	}
	return kubernetesOpaqueType
}
