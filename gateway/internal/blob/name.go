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

// CopyObjectName is the name of a copy in a store.
type CopyObjectName struct {
	Folder Folder
	Blob   catalog.BlobID
	Tag    catalog.CopyTag
}

// namePrefix begins the names of all copies of a blob. So a store lists them in the order of the catalog. The first
// byte also names a directory, for stores that keep their objects in a file system.
func (f Folder) namePrefix(id catalog.BlobID) string {
	return fmt.Sprintf("%s/%x/%x", f, id[:1], id[:])
}

// ListStartAfter returns a name between those of a blob's copies, and those of the next blob.
func (f Folder) ListStartAfter(id catalog.BlobID) string { return f.namePrefix(id) + "." }

// copyTagFormat ends a name: origin, hour, random part.
const copyTagFormat = "-%08x-%08x-%08x"

func (n CopyObjectName) String() string {
	return n.Folder.namePrefix(n.Blob) + fmt.Sprintf(copyTagFormat, n.Tag.OriginCatalog, n.Tag.UnixHour, n.Tag.Random)
}

// ParseCopyObjectName is the inverse of String. ok is false for every other text.
func ParseCopyObjectName(text string) (n CopyObjectName, ok bool) {
	folder, rest, _ := strings.Cut(text, "/")
	var directory, id []byte
	_, err := fmt.Sscanf(rest, "%x/%x"+copyTagFormat, &directory, &id, &n.Tag.OriginCatalog, &n.Tag.UnixHour,
		&n.Tag.Random)
	n.Folder = Folder(folder)
	copy(n.Blob[:], id)
	return n, err == nil && n.String() == text
}

func (s *Store) newCopyTag() catalog.CopyTag {
	return catalog.CopyTag{
		OriginCatalog: s.copyTagOrigin,
		UnixHour:      uint32(time.Now().Unix() / 3600),
		Random:        rand.Uint32(),
	}
}
