// The list of persisted requests, without which etcd's validation skips watches and serializable
// reads. etcd's tests read it from the WAL; here, each watched revision becomes one txn.
//
// The watches must not be their own reference. So the members must agree, no revision may be
// missing, and each acknowledged txn must have exactly its writes in the list.

package main

import (
	"fmt"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// revisions maps each revision to its events.
type revisions map[int64][]model.Event

func (h history) persistedRequests() ([]model.EtcdRequest, error) {
	watched, err := h.mergeWatches()
	if err != nil {
		return nil, err
	}
	for request, response := range h.operations() {
		written, events := acknowledgedEvents(request, response), watched[response.Revision]
		if len(written) != 0 && !slices.Equal(written, events) {
			return nil, fmt.Errorf("revision %d: a client wrote %v, but the watches have %v",
				response.Revision, written, events)
		}
	}
	var requests []model.EtcdRequest
	for revision := int64(firstWriteRevision); len(requests) < len(watched); revision++ {
		if watched[revision] == nil {
			return nil, fmt.Errorf("revision %d is in no member's watch", revision)
		}
		requests = append(requests, txnOf(watched[revision]))
	}
	return requests, nil
}

// mergeWatches joins the members' watches, each of which may lack compacted revisions.
func (h history) mergeWatches() (revisions, error) {
	merged := revisions{}
	for _, client := range h.reports {
		if !watchesAll(client) {
			continue
		}
		for revision, events := range revisionsOf(client) {
			if earlier := merged[revision]; earlier != nil && !slices.Equal(earlier, events) {
				return nil, fmt.Errorf("revision %d: the members' watches disagree: %v and %v",
					revision, earlier, events)
			}
			merged[revision] = events
		}
	}
	return merged, nil
}

func revisionsOf(client report.ClientReport) revisions {
	found := revisions{}
	for _, watch := range client.Watch {
		for _, response := range watch.Responses {
			for _, event := range response.Events {
				found[event.Revision] = append(found[event.Revision], event.Event)
			}
		}
	}
	return found
}

// acknowledgedEvents returns the events that a txn has caused according to its response.
func acknowledgedEvents(request model.EtcdRequest, response model.MaybeEtcdResponse) []model.Event {
	if response.Txn == nil {
		return nil
	}
	branch := request.Txn.OperationsOnSuccess
	if response.Txn.Failure {
		branch = request.Txn.OperationsOnFailure
	}
	var events []model.Event
	for i, op := range branch {
		if op.Type == model.PutOperation {
			put := op.Put
			events = append(events, model.Event{Type: op.Type, Key: put.Key, Value: put.Value})
		} else if response.Txn.Results[i].Deleted != 0 {
			events = append(events, model.Event{Type: op.Type, Key: op.Delete.Key})
		}
	}
	return events
}

func txnOf(events []model.Event) model.EtcdRequest {
	var txn model.TxnRequest
	for _, event := range events {
		op := model.EtcdOperation{Type: event.Type}
		if event.Type == model.PutOperation {
			op.Put = model.PutOptions{Key: event.Key, Value: event.Value}
		} else {
			op.Delete.Key = event.Key
		}
		txn.OperationsOnSuccess = append(txn.OperationsOnSuccess, op)
	}
	return model.EtcdRequest{Type: model.Txn, Txn: &txn}
}

// ambiguousDeletes returns a report whose only txn deletes all leased keys, in a branch that
// never runs.
//
// If only one request deletes a key, etcd's validation attributes a persisted delete of that key
// to it (validate/patch_history.go). Our list also has deletes from revoked leases, for which that
// is wrong. With this second request, the validation considers both outcomes instead.
func (h history) ambiguousDeletes() report.ClientReport {
	var deletes []model.EtcdOperation
	for request := range h.operations() {
		if request.Type != model.Txn {
			continue
		}
		for _, op := range request.Txn.AllOperations() {
			if op.Put.LeaseID != 0 {
				deletes = append(deletes, model.EtcdOperation{
					Type:   model.DeleteOperation,
					Delete: model.DeleteOptions{Key: op.Put.Key},
				})
			}
		}
	}
	txn := model.TxnRequest{OperationsOnFailure: deletes}
	return report.ClientReport{KeyValue: []porcupine.Operation{{
		Input:  model.EtcdRequest{Type: model.Txn, Txn: &txn},
		Output: model.MaybeEtcdResponse{Persisted: true},
		Call:   1,
		Return: 2,
	}}}
}
