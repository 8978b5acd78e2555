package devcluster

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// The files of a cluster with objects, relative to its directory.
const (
	gatewayFilesDir          = "objects"
	caCertFile               = gatewayFilesDir + "/authority.pem"
	certificateFile          = gatewayFilesDir + "/cert.pem" // shared by the stores and the gateway's S3 port
	tlsKeyFile               = gatewayFilesDir + "/key.pem"
	awsConfigFile            = gatewayFilesDir + "/aws-config"
	secretsCreatedMarkerFile = gatewayFilesDir + "/registered" // present once the gateway's secrets were created
)

// AWSProfile is the name of the AWS profile in AWSConfigFile.
const AWSProfile = "spike-dev"

// AWSConfigFile returns the path of an AWS configuration that gets its credentials from spikectl.
func (r *ControlClient) AWSConfigFile() string { return filepath.Join(r.dir, awsConfigFile) }

// CACertFile returns the path of the certificate that S3 clients must trust.
func (r *ControlClient) CACertFile() string { return filepath.Join(r.dir, caCertFile) }

// prepareGatewayFiles writes the AWS profile, and creates the directories and certificates if needed.
func (h *clusterDir) prepareGatewayFiles(spikectl string) error {
	dirs := []string{h.path(gatewayFilesDir), h.path(gatewayName)}
	for _, store := range devBackends {
		dirs = append(dirs, h.path("stores", store.name))
	}
	for _, dir := range dirs {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	// The profile names no socket, so that each caller keeps its own identity.
	// Without signature_version, boto3 and version 1 of the AWS CLI presign URLs with the obsolete version 2.
	profile := fmt.Appendf(nil, "[profile %s]\nregion = us-east-1\ns3 =\n  signature_version = s3v4\n"+
		"credential_process = '%s' object credentials\n", AWSProfile, strings.ReplaceAll(spikectl, "'", `'\''`))
	if err := durable.Replace(h.path(awsConfigFile), profile); err != nil {
		return err
	}
	if _, err := os.Stat(h.path(caCertFile)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return h.createCertificates()
}

// ensureBackendSecretKey returns the secret key of a store, and creates it at the first call.
func (h *clusterDir) ensureBackendSecretKey(store string) (string, error) {
	name := h.path(gatewayFilesDir, store+".key")
	key, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		key = []byte(rand.Text())
		err = durable.Replace(name, key)
	}
	return string(key), err
}

// createCertificates creates an authority and one certificate for the loopback interface. It discards the
// authority's key, so that a client that trusts the authority trusts no other host.
func (h *clusterDir) createCertificates() error {
	signer, signerErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	key, keyErr := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err := errors.Join(signerErr, keyErr); err != nil {
		return err
	}
	from, until := time.Now().Add(-time.Hour), time.Now().AddDate(10, 0, 0)
	authority := &x509.Certificate{
		Subject:               pkix.Name{CommonName: "SPIKE HA development stores"},
		NotBefore:             from,
		NotAfter:              until,
		SubjectKeyId:          []byte(rand.Text()),
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign,
	}
	leaf := &x509.Certificate{
		Subject:     pkix.Name{CommonName: "localhost"},
		NotBefore:   from,
		NotAfter:    until,
		DNSNames:    []string{"localhost", "s3.localhost", "*.s3.localhost"}, // OpenSSL refuses *.localhost
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	authorityDER, authorityErr := x509.CreateCertificate(rand.Reader, authority, authority, signer.Public(), signer)
	leafDER, leafErr := x509.CreateCertificate(rand.Reader, leaf, authority, key.Public(), signer)
	keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
	if err := errors.Join(authorityErr, leafErr, keyErr); err != nil {
		return err
	}
	write := func(name, kind string, der []byte) error {
		return durable.Replace(h.path(name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
	}
	err := errors.Join(write(tlsKeyFile, "PRIVATE KEY", keyDER), write(certificateFile, "CERTIFICATE", leafDER))
	if err != nil {
		return err
	}
	return write(caCertFile, "CERTIFICATE", authorityDER) // last, because it marks the set as whole
}
