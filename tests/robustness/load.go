// The recorded clients: etcd's traffic generators, a compactor, and each member's watch.

package main

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	requestsPerSecond = 300
	requestBurst      = 30
	compactionPeriod  = 250 * time.Millisecond
	compactionLagMax  = 30
	// Under etcd's 200 ms, a busy machine leaves so many writes unanswered that the search for a
	// linearization may not end.
	requestTimeout = 600 * time.Millisecond
)

type profile struct {
	name string
	traffic.Traffic
}

var profiles = []profile{
	{"Kubernetes creates and deletes", traffic.KubernetesCreateDelete},
	{"etcd puts, deletes and leases", traffic.EtcdPutDeleteLease},
	{"Kubernetes updates", traffic.Kubernetes},
	{"etcd puts", traffic.EtcdPut},
}

type load struct {
	members cluster
	profile profile
	clients *client.ClientSet
	// Closing finishing stops new requests; cancel also ends open requests and watches.
	finishing  chan struct{}
	cancel     context.CancelFunc
	generators sync.WaitGroup
	watchers   sync.WaitGroup
}

func startLoad(members cluster, profile profile) (*load, error) {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{
		members:   members,
		profile:   profile,
		clients:   client.NewSet(identity.NewIDProvider(), time.Now()),
		finishing: make(chan struct{}),
		cancel:    cancel,
	}
	if err := recordControls(l.clients, members.endpoints()); err != nil {
		return nil, err
	}
	for _, m := range members {
		recorder, err := l.clients.NewClient([]string{m.clientURL()})
		if err != nil {
			return nil, err
		}
		l.watchers.Go(func() { m.watchAll(ctx, recorder) })
	}
	compactor, err := l.clients.NewClient(members.endpoints())
	if err != nil {
		return nil, err
	}
	l.generators.Go(func() { l.compact(ctx, compactor) })
	return l, l.generate(ctx)
}

func (l *load) generate(ctx context.Context) error {
	traffic.RequestTimeout = requestTimeout
	writers, watchers := traffic.KeyValueMedium, traffic.WatchDefault
	// Most watches then start at a revision that is neither compacted nor far ahead.
	watchers.RevisionOffsetRange = traffic.Range{Min: -compactionLagMax, Max: compactionLagMax}
	requests := traffic.RunTrafficLoopParam{
		QPSLimiter:     rate.NewLimiter(requestsPerSecond, requestBurst),
		IDs:            l.clients.IdentityProvider(),
		LeaseIDStorage: identity.NewLeaseIDStorage(),
		KeyStore:       traffic.NewKeyStore(10, "key"),
		Storage:        traffic.NewKubernetesStorage(),
		Finish:         l.finishing,
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(
			writers.MaxNonUniqueRequestConcurrency),
	}
	watches := traffic.RunWatchLoopParam{
		Config:     watchers,
		QPSLimiter: requests.QPSLimiter,
		KeyStore:   requests.KeyStore,
		Storage:    requests.Storage,
		Finish:     l.finishing,
		Logger:     zap.NewNop(),
	}
	group, urls := &l.generators, l.members.endpoints()
	return errors.Join(
		traffic.SimulateKeyValueTraffic(ctx, group, &writers, urls, l.clients, l.profile, requests),
		traffic.SimulateWatchTraffic(ctx, group, &watchers, urls, l.clients, l.profile, watches),
	)
}

// compact replaces etcd's compactors, which may remove events that no watch has delivered yet.
// Watches do not show whether an unanswered compaction was applied. The revisions therefore only
// rise, so that no later compaction's response depends on it.
func (l *load) compact(ctx context.Context, recorder *client.RecordingClient) {
	for last := int64(firstWriteRevision); ; {
		select {
		case <-ctx.Done():
			return
		case <-l.finishing:
			return
		case <-time.After(compactionPeriod):
		}
		if revision := l.members.watched() - rand.Int64N(compactionLagMax); last < revision {
			last = revision
			ctx, cancel := context.WithTimeout(ctx, requestTimeout)
			_, _ = recorder.Compact(ctx, revision) // The history has the outcome.
			cancel()
		}
	}
}

// finish stops the traffic, and waits until each member's watch has delivered the last write.
func (l *load) finish() error {
	close(l.finishing)
	defer time.AfterFunc(stepTimeout, l.cancel).Stop()
	l.generators.Wait()
	_, err := l.members.advance(0)
	return err
}

// history closes all clients, and returns their records.
func (l *load) history() history {
	l.cancel()
	l.generators.Wait()
	l.watchers.Wait()
	return history{reports: l.clients.Reports(), oneEventPerWrite: l.profile.ExpectUniqueRevision()}
}
