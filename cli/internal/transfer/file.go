package transfer

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// fileFormat names the format of export files, which docs/move-from-vault.md describes.
const fileFormat = "spike-ha-export/1"

// record is one line of an export file.
type record struct {
	Type   string `json:"type"`             // "header", "secret", "policy" or "end"
	Format string `json:"format,omitempty"` // of the header
	Path   string `json:"path,omitempty"`   // of a secret
	*Secret
	Policy  *types.Policy `json:"policy,omitempty"`
	Records *int          `json:"records,omitempty"` // of the end: the number of secrets and policies
}

// ExportOptions are the options of Export.
type ExportOptions struct {
	Prefix      string // beginning of the paths of the secrets to export
	SecretsOnly bool
	Progress    func(done, total int) // may be nil
}

// Export writes the plaintext of an export file. It reads one secret after another, so the file is no snapshot. The
// report counts what was written as created. After an error the output has no end, and ReadFile refuses it.
func Export(ctx context.Context, cluster Cluster, w io.Writer, options ExportOptions) (*Report, error) {
	report, encoder := newReport(), json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	paths, err := cluster.list(ctx, options.Prefix)
	if err == nil {
		err = encoder.Encode(record{Type: "header", Format: fileFormat})
	}
	for i := 0; i < len(paths) && err == nil; i++ {
		if options.Progress != nil {
			options.Progress(i, len(paths))
		}
		err = exportSecret(ctx, cluster, paths[i], encoder, report)
	}
	var policies []types.Policy
	if err == nil && !options.SecretsOnly {
		policies, err = cluster.policies(ctx)
		err = report.addUnlessFatal("policy", "*", err)
	}
	for i := 0; i < len(policies) && err == nil; i++ {
		report.Policies.Created++
		err = encoder.Encode(record{Type: "policy", Policy: &policies[i]})
	}
	if err != nil {
		return report, err
	}
	return report, encoder.Encode(record{Type: "end", Records: new(report.Secrets.Created + report.Policies.Created)})
}

func exportSecret(ctx context.Context, cluster Cluster, path string, encoder *json.Encoder, report *Report) error {
	s, err := cluster.read(ctx, path)
	if err != nil || s.Settings == nil { // without settings, it was purged after the list
		return report.addUnlessFatal("secret", path, err)
	}
	delete(s.Settings.Custom, MarkKey)
	for i, v := range s.Versions {
		s.Versions[i].Binary = v.Values.BinaryKeys()
	}
	report.noteDeletedVersions(path, s)
	report.Secrets.Created++
	return encoder.Encode(record{Type: "secret", Path: path, Secret: &s})
}

// File is the Source and PolicySource for an export file.
type File struct {
	secrets  map[string]Secret
	policies []types.Policy
}

// maxLineBytes is the longest line of an export file: all versions of a secret, with room for their metadata.
const maxLineBytes = maxKeptVersions * (maxVersionBytes + 64<<10)

// ReadFile reads the whole plaintext of an export file into memory. So a file that is cut or damaged is refused before
// anything is imported.
func ReadFile(r io.Reader) (*File, error) {
	f := &File{secrets: map[string]Secret{}}
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, maxLineBytes)
	hasEnded := false
	for number := 1; lines.Scan() && lines.Err() == nil; number++ {
		var line record
		decoder := json.NewDecoder(bytes.NewReader(lines.Bytes()))
		decoder.DisallowUnknownFields()
		err := decoder.Decode(&line)
		switch {
		case number == 1 && (err != nil || line.Type != "header" || line.Format != fileFormat):
			return nil, fmt.Errorf("the file does not have the format %s", fileFormat)
		case err != nil || !json.Valid(lines.Bytes()): // err may quote a value
			err = errors.New("it is not a valid record")
		case hasEnded:
			err = errors.New("it follows the end")
		case line.Type == "end":
			if hasEnded = true; line.Records == nil || *line.Records != number-2 {
				err = errors.New("the number of records differs from the number in the end")
			}
		case number > 1:
			err = f.add(line)
		}
		if err != nil {
			return nil, fmt.Errorf("line %d of the file: %w", number, err)
		}
	}
	if err := lines.Err(); err != nil {
		return nil, fmt.Errorf("the file is cut or damaged: %w", err)
	} else if !hasEnded {
		return nil, errors.New("the file is cut: its last line is missing")
	}
	return f, nil
}

func (f *File) add(line record) error {
	switch _, isRepeated := f.secrets[line.Path]; {
	case line.Type == "policy" && line.Policy != nil && line.Secret == nil:
		f.policies = append(f.policies, *line.Policy)
		return nil
	case line.Type != "secret" || line.Secret == nil || line.Policy != nil:
		return errors.New("it is neither a secret nor a policy")
	case isRepeated:
		return errors.New("it repeats the path of another line")
	case line.Settings != nil && line.Settings.MaxVersions < 0:
		return errors.New("maxVersions is negative")
	}
	var previous secret.Version
	for _, v := range line.Versions {
		if v.Number <= previous {
			return errors.New("the numbers of its versions do not ascend from 1")
		}
		if !slices.Contains([]State{Live, Deleted, Destroyed}, v.State) || (v.State == Live) != (v.Values != nil) {
			return fmt.Errorf("version %d must be live and have values, or be deleted or destroyed without", v.Number)
		}
		if err := v.Values.MarkBinary(v.Binary); err != nil {
			return err
		}
		previous = v.Number
	}
	f.secrets[line.Path] = *line.Secret
	return nil
}

// ID implements Source. Files of the same cluster continue each other, so all files have one id.
func (*File) ID() string { return "file" }

// List implements Source.
func (f *File) List(context.Context, *Report) ([]string, error) {
	return slices.Sorted(maps.Keys(f.secrets)), nil
}

// Read implements Source.
func (f *File) Read(_ context.Context, name string) (Secret, error) { return f.secrets[name], nil }

// Policies implements PolicySource.
func (f *File) Policies(context.Context, *Report) ([]types.Policy, error) { return f.policies, nil }
