package blob

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Folder begins the names of one kind of blobs.
type Folder string

// The folders.
const (
	ObjectsFolder Folder = "objects" // blobs that the catalog lists
	BackupsFolder Folder = "backups" // blobs of the catalog's own backup
)

// CopyName is the name of a copy in a store.
type CopyName struct {
	Folder Folder
	Blob   catalog.BlobID
	Tag    catalog.CopyTag
}

// copyNameFormat follows the folder: origin, hour, blob, random part. So old copies are listed first.
const copyNameFormat = "%08x/%08x/%x-%08x"

func (n CopyName) String() string {
	return fmt.Sprintf("%s/"+copyNameFormat, n.Folder, n.Tag.Origin, n.Tag.Hour, n.Blob[:], n.Tag.Random)
}

// ParseCopyName is the inverse of String. ok is false for every other text.
func ParseCopyName(text string) (n CopyName, ok bool) {
	folder, rest, _ := strings.Cut(text, "/")
	var id []byte
	_, err := fmt.Sscanf(rest, copyNameFormat, &n.Tag.Origin, &n.Tag.Hour, &id, &n.Tag.Random)
	n.Folder = Folder(folder)
	copy(n.Blob[:], id)
	return n, err == nil && n.String() == text
}

// CopyNamePrefix begins the names of all copies in a folder that were made for this catalog.
func (s *Store) CopyNamePrefix(folder Folder) string {
	return fmt.Sprintf("%s/%08x/", folder, s.catalogOrigin)
}

func (s *Store) newCopyTag() catalog.CopyTag {
	return catalog.CopyTag{Origin: s.catalogOrigin, Hour: uint32(time.Now().Unix() / 3600), Random: rand.Uint32()}
}
