// One watch of all keys on each member. These watches measure the progress of a run, and their
// events become the list of persisted requests.

package main

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/tests/v3/robustness/client"
)

// An empty store has revision 1.
const firstWriteRevision = 2

// watchAll follows the member until ctx ends. It skips only revisions that were compacted.
func (m *member) watchAll(ctx context.Context, recorder *client.RecordingClient) {
	const prefix, progress, previous = true, true, true
	for next := int64(firstWriteRevision); ctx.Err() == nil; {
		for response := range recorder.Watch(ctx, "", next, prefix, progress, previous) {
			next = max(next, response.CompactRevision)
			for _, event := range response.Events {
				m.watched.Store(event.Kv.ModRevision)
				next = event.Kv.ModRevision + 1
			}
		}
	}
}

// watched returns the last revision that any member's watch has delivered.
func (c cluster) watched() (revision int64) {
	for _, m := range c {
		revision = max(revision, m.watched.Load())
	}
	return revision
}

// advance waits until each member's watch has delivered count new revisions, and returns the last.
func (c cluster) advance(count int64) (int64, error) {
	current, err := c[0].revision()
	if err != nil {
		return 0, err
	}
	return current + count, c.awaitWatches(current + count)
}

func (c cluster) awaitWatches(revision int64) error {
	return await(fmt.Sprint("revision ", revision), func() error {
		return c.each(func(m *member) error {
			if watched := m.watched.Load(); watched < revision {
				return fmt.Errorf("the watch is at revision %d", watched)
			}
			return nil
		})
	})
}
