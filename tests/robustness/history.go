// The requests and watches that the clients have recorded.

package main

import (
	"fmt"
	"iter"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.uber.org/zap"
)

type history struct {
	reports          []report.ClientReport
	oneEventPerWrite bool
}

// counts measures a history. Reads, writes and compactions count only if they succeeded, and
// events only if a watch of etcd's traffic received them.
type counts struct {
	reads, pastReads, writes, compactions, failedWrites, events int
}

// operations yields each request with its response.
func (h history) operations() iter.Seq2[model.EtcdRequest, model.MaybeEtcdResponse] {
	return func(yield func(model.EtcdRequest, model.MaybeEtcdResponse) bool) {
		for _, client := range h.reports {
			for _, op := range client.KeyValue {
				if !yield(op.Input.(model.EtcdRequest), op.Output.(model.MaybeEtcdResponse)) {
					return
				}
			}
		}
	}
}

// watchesAll reports whether the client ran a member's watch of all keys.
func watchesAll(client report.ClientReport) bool {
	return len(client.Watch) != 0 && client.Watch[0].Request.Key == ""
}

func (h history) count() (c counts) {
	for request, response := range h.operations() {
		switch {
		case response.Error != "" || response.ClientError != "":
			if !request.IsRead() {
				c.failedWrites++
			}
		case request.Type == model.Compact:
			c.compactions++
		case request.Type != model.Range:
			c.writes++
		case request.Range.Revision == 0:
			c.reads++
		default:
			c.pastReads++
		}
	}
	for _, client := range h.reports {
		if !watchesAll(client) {
			c.events += client.WatchEventCount()
		}
	}
	return c
}

func (c counts) String() string {
	return fmt.Sprintf("%d reads, %d past reads, %d writes (+%d failed), %d compactions, %d events",
		c.reads, c.pastReads, c.writes, c.failedWrites, c.compactions, c.events)
}

// save writes the history to the directory `history`, in the format of etcd's reports.
func (h history) save() error {
	detail := report.TrafficDetail{ExpectUniqueRevision: h.oneEventPerWrite}
	saved, err := report.NewTestReport(zap.NewNop(), "history", nil, &detail)
	if err != nil {
		return err
	}
	saved.SetClientReports(h.reports)
	return saved.SaveEtcdData()
}
