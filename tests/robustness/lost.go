// The unanswered txns that have written nothing, according to the persisted requests.
//
// etcd's validation takes such a txn for persisted if any request has deleted a key that it deletes
// (validate/patch_history.go). The search for a linearization then tries it in the place of each
// other write, and with a few of them it does not end.

package main

import (
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
)

// putSet has the keys and values of the persisted puts, without their leases.
type putSet map[model.PutOptions]bool

// withoutLostTxns returns a copy without those txns, so no response may depend on them.
func (h history) withoutLostTxns(persisted []model.EtcdRequest) history {
	puts := putSet{}
	for _, request := range persisted {
		for _, op := range request.Txn.OperationsOnSuccess {
			puts[op.Put] = true
		}
	}
	isLost := func(op porcupine.Operation) bool {
		txn, response := op.Input.(model.EtcdRequest).Txn, op.Output.(model.MaybeEtcdResponse)
		return txn != nil && response.Error != "" &&
			!puts.mayHaveWritten(txn.OperationsOnSuccess) &&
			!puts.mayHaveWritten(txn.OperationsOnFailure)
	}
	h.reports = slices.Clone(h.reports)
	for i, client := range h.reports {
		h.reports[i].KeyValue = slices.DeleteFunc(slices.Clone(client.KeyValue), isLost)
	}
	return h
}

// mayHaveWritten reports whether a txn's branch has a write, and all of its puts are persisted.
func (puts putSet) mayHaveWritten(branch []model.EtcdOperation) bool {
	writes := false
	for _, op := range branch {
		put := model.PutOptions{Key: op.Put.Key, Value: op.Put.Value}
		if op.Type == model.PutOperation && !puts[put] {
			return false
		}
		writes = writes || op.Type != model.RangeOperation
	}
	return writes
}
