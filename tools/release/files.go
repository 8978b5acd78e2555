package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"io"
	"os"
	"path"
	"path/filepath"
)

// file is a file in an archive, an image or a package.
type file struct {
	name    string
	mode    int64
	content []byte
}

func read(from, name string) (file, error) {
	content, err := os.ReadFile(from)
	return file{name, 0o755, content}, err
}

// writeArchive writes files below a directory with the name of the archive.
func (r *release) writeArchive(name string, files []file) error {
	if err := os.MkdirAll(r.out, 0o755); err != nil {
		return err
	}
	var packed bytes.Buffer
	z, err := gzip.NewWriterLevel(&packed, gzip.BestCompression)
	if err != nil {
		return err
	}
	below := make([]file, len(files))
	for i, f := range files {
		below[i] = file{path.Join(name, f.name), f.mode, f.content}
	}
	if err := writeTar(z, below); err != nil {
		return err
	}
	if err := z.Close(); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(r.out, name+".tar.gz"), packed.Bytes(), 0o644)
}

// writeTar writes files in their order, all of root and of one time.
func writeTar(w io.Writer, files []file) error {
	t := tar.NewWriter(w)
	for _, f := range files {
		if err := t.WriteHeader(&tar.Header{
			Typeflag: tar.TypeReg,
			Name:     f.name,
			Mode:     f.mode,
			Size:     int64(len(f.content)),
			ModTime:  fileModTime,
			Format:   tar.FormatPAX,
		}); err != nil {
			return err
		}
		if _, err := t.Write(f.content); err != nil {
			return err
		}
	}
	return t.Close()
}
