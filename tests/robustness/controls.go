// Negative controls: each run falsifies copies of its history, and the validation must reject
// each copy for the expected reason.

package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.uber.org/zap"
)

// recordControls makes the first client, which reads a key before a write, after it, and at the
// revision before it. These reads precede the traffic, because the time to refute a history is
// exponential in the number of unanswered writes before the wrong response.
func recordControls(clients *client.ClientSet, endpoints []string) error {
	const key = "control"
	recorder, err := clients.NewClient(endpoints)
	if err != nil {
		return err
	}
	for _, request := range []func(context.Context) (any, error){
		func(ctx context.Context) (any, error) { return recorder.Get(ctx, key) },
		func(ctx context.Context) (any, error) {
			return recorder.Put(ctx, key, fmt.Sprint(clients.IdentityProvider().NewRequestID()))
		},
		func(ctx context.Context) (any, error) { return recorder.Get(ctx, key) },
		func(ctx context.Context) (any, error) {
			return recorder.Get(ctx, key, clientv3.WithRev(1))
		},
	} {
		err := await("the first requests", func() error {
			ctx, cancel := context.WithTimeout(context.Background(), inspectTimeout)
			defer cancel()
			_, err := request(ctx)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (h history) checkControls(persisted []model.EtcdRequest) error {
	var reads []int
	for i, op := range h.reports[0].KeyValue {
		if op.Output.(model.MaybeEtcdResponse).Range != nil {
			reads = append(reads, i)
		}
	}
	before, after, past := reads[0], reads[1], reads[2]
	for _, control := range []struct {
		name      string
		history   history
		persisted []model.EtcdRequest
		expected  string
	}{
		{"a stale read", h.withResponse(after, before), persisted, "linearizability: Failure"},
		{"a bad past read", h.withResponse(past, after), persisted, "serializable reads: Failure"},
		{"a dropped event", h.withoutEvent(), persisted, "watches: Failure"},
		{"no persisted requests", history{reports: h.reports[:1]}, nil, "watches: skipped"},
	} {
		log.Print("control: a history with ", control.name)
		err := verdict(control.history.validate(zap.NewNop(), control.persisted))
		if err == nil || !strings.HasPrefix(err.Error(), control.expected) {
			return fmt.Errorf("with %s, the verdict must be %q, but is %v",
				control.name, control.expected, err)
		}
	}
	return nil
}

// withResponse returns a copy in which one request of the first client has another's response.
func (h history) withResponse(target, source int) history {
	h.reports = slices.Clone(h.reports)
	operations := slices.Clone(h.reports[0].KeyValue)
	operations[target].Output = operations[source].Output
	h.reports[0].KeyValue = operations
	return h
}

// withoutEvent returns a copy in which a watch lacks an event between two that it has received.
func (h history) withoutEvent() history {
	h.reports = slices.Clone(h.reports)
	for i, client := range h.reports {
		for _, watch := range client.Watch {
			watch.Responses = slices.DeleteFunc(slices.Clone(watch.Responses),
				func(response model.WatchResponse) bool { return len(response.Events) == 0 })
			if 3 <= len(watch.Responses) {
				middle := &watch.Responses[len(watch.Responses)/2]
				middle.Events = middle.Events[1:]
				h.reports[i].Watch = []model.WatchOperation{watch}
				return h
			}
		}
	}
	return h
}
