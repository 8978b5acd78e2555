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
	Objects Folder = "objects" // blobs that the catalogue lists
	Backups Folder = "backups" // blobs of the catalogue's own backup
)

// Name is the name of a copy in a store.
type Name struct {
	Folder Folder
	Blob   catalog.BlobID
	Tag    catalog.Tag
}

// nameFormat follows the folder: origin, hour, blob, random part. So old copies are listed first.
const nameFormat = "%08x/%08x/%x-%08x"

func (n Name) String() string {
	return fmt.Sprintf("%s/"+nameFormat, n.Folder, n.Tag.Origin, n.Tag.Hour, n.Blob[:], n.Tag.Random)
}

// ParseName is the inverse of String. ok is false for every other text.
func ParseName(text string) (n Name, ok bool) {
	folder, rest, _ := strings.Cut(text, "/")
	var id []byte
	_, err := fmt.Sscanf(rest, nameFormat, &n.Tag.Origin, &n.Tag.Hour, &id, &n.Tag.Random)
	n.Folder = Folder(folder)
	copy(n.Blob[:], id)
	return n, err == nil && n.String() == text
}

// Prefix begins the names of all copies in a folder that were made for this catalogue.
func (s *Stores) Prefix(folder Folder) string { return fmt.Sprintf("%s/%08x/", folder, s.origin) }

func (s *Stores) newTag() catalog.Tag {
	return catalog.Tag{Origin: s.origin, Hour: uint32(time.Now().Unix() / 3600), Random: rand.Uint32()}
}
