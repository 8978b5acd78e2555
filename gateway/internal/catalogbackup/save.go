package catalogbackup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// fullPiece is the size from which a piece is not joined with others any more.
const fullPiece = 4 << 20

// Save returns nil once the backup has all changes from before the call. So it also proves that this
// catalogue is the current one. Errors: ErrReplaced, ErrOld.
func (b *Backup) Save(ctx context.Context) error {
	last, err := b.Catalogue.Last(ctx)
	for err == nil || secret.CodeOf(err) == secret.CodeConflict {
		var h head
		if h, err = b.confirm(ctx); err != nil {
			return err
		}
		switch missing := h.last().missing(); {
		case h.last().Number < last:
			if err = b.extend(ctx, h); errors.Is(err, catalog.ErrGap) {
				err = b.dump(ctx)
			}
		case len(missing) > 0:
			return fmt.Errorf("no store takes the changes of %s", bucketsOf(missing[0]))
		default:
			return nil
		}
	}
	return err
}

// extend adds one piece with changes. A lock whose stores all fail is left out, so that it does not hold
// up the others.
func (b *Backup) extend(ctx context.Context, h head) error {
	if len(h.Pieces) == 0 {
		return catalog.ErrGap
	}
	statements, end, err := b.Catalogue.Changes(ctx, h.last().Number, fullPiece)
	if err != nil {
		return err
	}
	without := h.last().missing()
	shorter, changes := b.join(ctx, h, statements, end)
	for err = b.add(ctx, shorter, without, changes); ; err = b.add(ctx, h, without, replay(statements, end)) {
		failed, ok := errors.AsType[lockError](err)
		if !ok || failed.lock == "" || ctx.Err() != nil {
			return err
		}
		if slices.ContainsFunc(statements, func(s catalog.Statement) bool { return s.Lock == failed.lock }) {
			without = append(without, failed.lock)
		}
	}
}

// join takes the last pieces off a head, as long as they are not larger than what follows them. It returns
// their changes with the new ones. So there are few pieces, and each change is sent only a few times.
func (b *Backup) join(ctx context.Context, h head, statements []catalog.Statement, end catalog.Point) (head, producer) {
	keep := len(h.Pieces)
	for count := len(statements); keep > 1; keep-- {
		p := h.Pieces[keep-1]
		if p.Statements > count || p.Size >= fullPiece || len(p.missing()) != len(h.last().missing()) {
			break
		}
		count += p.Statements
	}
	if keep < len(h.Pieces) {
		joined, further, err := b.Catalogue.Changes(ctx, h.Pieces[keep-1].Number, 4*fullPiece)
		if err == nil && further.Number >= end.Number {
			h.Pieces, statements, end = h.Pieces[:keep], joined, further
		}
	}
	return h, replay(statements, end)
}

func replay(statements []catalog.Statement, end catalog.Point) producer {
	return func(emit func(catalog.Statement) error) (catalog.Point, error) {
		for _, s := range statements {
			if err := emit(s); err != nil {
				return end, err
			}
		}
		return end, nil
	}
}

// add stores a piece with changes, and appends it to the head.
func (b *Backup) add(ctx context.Context, h head, without []placement.Lock, changes producer) error {
	p, err := writePiece(ctx, b.Stores, b.Dir, false, without, changes)
	if err != nil {
		return err
	}
	h.Pieces = append(slices.Clip(h.Pieces), p)
	return h.write(ctx, b.Heads)
}

// dump replaces all pieces by one.
func (b *Backup) dump(ctx context.Context) error {
	p, err := writePiece(ctx, b.Stores, b.Dir, true, nil, func(emit func(catalog.Statement) error) (catalog.Point, error) {
		return b.Catalogue.Dump(ctx, emit)
	})
	for next := (head{Catalogue: b.Catalogue.ID(), Pieces: []piece{p}}); err == nil || secret.CodeOf(err) == secret.CodeConflict; {
		var current head
		if current, err = b.confirm(ctx); err != nil {
			return err
		}
		// Changes may have been saved meanwhile, and the backup must not lose them.
		if err := b.catchUp(ctx, &next, current.last().Number); err != nil {
			return err
		}
		next.version = current.version
		if err = next.write(ctx, b.Heads); err == nil {
			return b.Catalogue.Forget(ctx, p.Number)
		}
	}
	return err
}

// catchUp adds pieces to a head that is not written yet, until it has the change with a number.
func (b *Backup) catchUp(ctx context.Context, h *head, number int64) error {
	for h.last().Number < number {
		statements, end, err := b.Catalogue.Changes(ctx, h.last().Number, fullPiece)
		if err != nil {
			return err
		}
		p, err := writePiece(ctx, b.Stores, b.Dir, false, nil, replay(statements, end))
		if err != nil {
			return err
		}
		h.Pieces = append(h.Pieces, p)
	}
	return nil
}
