//go:build failpoints

package failpoint

import (
	"os"
	"path/filepath"
	"testing"
)

func TestDiesAtTheNamedHit(t *testing.T) {
	var died []Name
	armedFailpoints.die = func(n Name) { died = append(died, n) }
	armedFailpoints.left = parseHitCounts("seal.commit.before@2,keeper.place.after")
	Hit(AfterShareSetCommit)
	Hit(BeforeShareSetCommit)
	if len(died) != 0 {
		t.Fatalf("died early, at %v", died)
	}
	Hit(BeforeShareSetCommit)
	Hit(BeforeShareSetCommit)
	Hit(AfterKeeperStoresShare)
	if len(died) != 2 || died[0] != BeforeShareSetCommit || died[1] != AfterKeeperStoresShare {
		t.Fatalf("died at %v, want once at each of the two", died)
	}
}

func TestFileTriggersKillOnce(t *testing.T) {
	var died []Name
	armedFailpoints.die = func(n Name) { died = append(died, n) }
	armedFailpoints.file = filepath.Join(t.TempDir(), "armed")
	defer func() { armedFailpoints.file = "" }()
	Hit(BeforeShareSetCommit)
	if err := os.WriteFile(armedFailpoints.file, []byte(BeforeShareSetCommit), 0o600); err != nil {
		t.Fatal(err)
	}
	Hit(AfterShareSetCommit)
	Hit(BeforeShareSetCommit)
	Hit(BeforeShareSetCommit)
	if len(died) != 1 || died[0] != BeforeShareSetCommit {
		t.Fatalf("died at %v", died)
	}
}

func TestFileTriggersFreezeOnce(t *testing.T) {
	var died, frozen []Name
	armedFailpoints.die = func(n Name) { died = append(died, n) }
	armedFailpoints.freeze = func(n Name) { frozen = append(frozen, n) }
	armedFailpoints.file = filepath.Join(t.TempDir(), "armed")
	defer func() { armedFailpoints.file = "" }()
	if err := os.WriteFile(armedFailpoints.file, []byte(FreezePrefix+BeforeShareSetCommit), 0o600); err != nil {
		t.Fatal(err)
	}
	Hit(AfterShareSetCommit)
	Hit(BeforeShareSetCommit)
	Hit(BeforeShareSetCommit)
	if len(died) != 0 || len(frozen) != 1 || frozen[0] != BeforeShareSetCommit {
		t.Fatalf("died at %v, frozen at %v", died, frozen)
	}
}

func TestUnknownStepPanics(t *testing.T) {
	for _, text := range []string{"seal.nothing", "seal.commit.before@0", "seal.commit.before@x", ","} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("%q was taken", text)
				}
			}()
			parseHitCounts(text)
		}()
	}
}
