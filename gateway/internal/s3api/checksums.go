package s3api

import (
	"cmp"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/s3api/utils"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// checksumAlgorithms are S3's checksums. The library's inputs and outputs have one field for each, such as
// ChecksumCRC32. Reflection finds these fields, so that this list is the only one.
var checksumAlgorithms = []string{
	"CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256", "SHA512", "MD5", "XXHASH64", "XXHASH3", "XXHASH128",
}

const (
	defaultChecksumAlgorithm = "CRC64NVME" // as in S3
	checksumTypeFullObject   = "FULL_OBJECT"
	checksumTypeComposite    = "COMPOSITE"
)

// checksumsOf returns the checksums in an input, given by its pointer.
func checksumsOf(in any) (list []catalog.Checksum) {
	for _, algorithm := range checksumAlgorithms {
		if value := reflect.ValueOf(in).Elem().FieldByName("Checksum" + algorithm).
			Interface().(*string); value != nil && *value != "" {
			list = append(list, catalog.Checksum{Algorithm: algorithm, Value: *value})
		}
	}
	return list
}

// requestedChecksum returns the checksum that a request names. It has no value if that comes in a trailer,
// which the library checks.
func requestedChecksum(in any, algorithm types.ChecksumAlgorithm) catalog.Checksum {
	if list := checksumsOf(in); len(list) > 0 {
		return list[0] // the library refuses several
	}
	return catalog.Checksum{Algorithm: string(algorithm)}
}

// checksumOfPut adds the settings that the library drops to the checksum of a PutObject.
func (c *authorizedRequest) checksumOfPut(sent catalog.Checksum) (catalog.Checksum, error) {
	algorithm, kind := strings.ToUpper(c.header("x-amz-checksum-algorithm")), c.header("x-amz-checksum-type")
	sent.Algorithm = cmp.Or(sent.Algorithm, algorithm)
	if algorithm != "" && (algorithm != sent.Algorithm || !slices.Contains(checksumAlgorithms, algorithm)) {
		return sent, badRequest("InvalidRequest",
			"x-amz-checksum-algorithm is unknown, or is not that of the checksum.")
	}
	if kind != "" && !strings.EqualFold(kind, checksumTypeFullObject) {
		return sent, badRequest("InvalidRequest", "An object without parts has the checksum type FULL_OBJECT.")
	}
	return sent, nil
}

// setChecksum puts a checksum into an output, given by its pointer.
func setChecksum(out any, sum catalog.Checksum) {
	if sum.Algorithm == "" {
		return
	}
	fields := reflect.ValueOf(out).Elem()
	fields.FieldByName("Checksum" + sum.Algorithm).Set(reflect.ValueOf(&sum.Value))
	if kind := fields.FieldByName("ChecksumType"); kind.Kind() == reflect.String {
		kind.SetString(sum.Type)
	}
}

// newChecksumReader returns a reader that computes a checksum. If want has a value, another one is an error.
func newChecksumReader(body io.Reader, want catalog.Checksum) (*utils.HashReader, error) {
	return utils.NewHashReader(body, want.Value, utils.HashType(strings.ToLower(want.Algorithm)))
}

// combinePartChecksums returns the checksum of an object from those of its parts.
func combinePartChecksums(kind catalog.Checksum, parts []catalog.UploadedPart) (value string, err error) {
	if kind.Type == checksumTypeFullObject {
		value = parts[0].Checksum
		for _, p := range parts[1:] {
			if value, err = utils.AddCRCChecksum(types.ChecksumAlgorithm(kind.Algorithm), value, p.Checksum,
				p.Size); err != nil {
				return "", err
			}
		}
		return value, nil
	}
	sums, err := utils.NewCompositeChecksumReader(utils.HashType(strings.ToLower(kind.Algorithm)))
	if err != nil {
		return "", err
	}
	for _, p := range parts {
		if err := sums.Process(p.Checksum); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("%s-%d", sums.Sum(), len(parts)), nil
}
