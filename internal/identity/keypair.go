package identity

import (
	"crypto/tls"
	"fmt"
	"os"
	"sync"
)

// KeyPairFiles is a certificate chain and its private key in PEM files, which another program may replace. It is
// safe for concurrent use.
type KeyPairFiles struct {
	certFile, keyFile string

	mu          sync.Mutex // guards the fields below
	certificate *tls.Certificate
	loadedFiles [2]os.FileInfo
}

// LoadKeyPairFiles reads the files. They may be the same file.
func LoadKeyPairFiles(certFile, keyFile string) (*KeyPairFiles, error) {
	k := &KeyPairFiles{certFile: certFile, keyFile: keyFile}
	if err := k.reloadIfChanged(); err != nil {
		return nil, fmt.Errorf("identity: cannot use the certificate %s with the key %s: %w", certFile, keyFile, err)
	}
	return k, nil
}

// Certificate returns the newest pair that was valid. So a pair of which only one file was replaced yet is not used.
func (k *KeyPairFiles) Certificate() *tls.Certificate {
	k.mu.Lock()
	defer k.mu.Unlock()
	_ = k.reloadIfChanged() // the next call tries again
	return k.certificate
}

func (k *KeyPairFiles) reloadIfChanged() error {
	var files [2]os.FileInfo
	isChanged := false
	for i, name := range []string{k.certFile, k.keyFile} {
		var err error
		if files[i], err = os.Stat(name); err != nil {
			return err
		}
		isChanged = isChanged || !isUnchangedFile(k.loadedFiles[i], files[i])
	}
	if !isChanged {
		return nil
	}
	certificate, err := tls.LoadX509KeyPair(k.certFile, k.keyFile)
	if err == nil {
		k.certificate, k.loadedFiles = &certificate, files
	}
	return err
}

// isUnchangedFile reports whether two results of os.Stat show the same content. before may be nil.
func isUnchangedFile(before, now os.FileInfo) bool {
	return before != nil && os.SameFile(before, now) && before.ModTime().Equal(now.ModTime()) &&
		before.Size() == now.Size()
}
