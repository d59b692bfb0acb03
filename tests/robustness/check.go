// The verdict on a history. etcd's own verdict accepts a validation that did not run.

package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

const linearizationTimeout = 2 * time.Minute

func (h history) check() error {
	persisted, err := h.persistedRequests()
	if err != nil {
		return err
	}
	h = h.withoutLostTxns(persisted)
	result := h.validate(zap.NewExample(), persisted)
	if err := verdict(result); err != nil {
		if search := result.Linearization; search.Status == validate.Failure {
			saveErr := porcupine.VisualizePath(search.Model, search.Info, "history.html")
			return errors.Join(saveErr, err)
		}
		return err
	}
	// Past reads have no minimum, because the Kubernetes profiles make only a few.
	if c := h.count(); c.reads < 50 || c.writes < 200 || c.events < 200 || c.compactions < 3 {
		return fmt.Errorf("too little traffic: %v", c)
	}
	return h.checkControls(persisted)
}

func (h history) validate(lg *zap.Logger, persisted []model.EtcdRequest) validate.RobustnessResult {
	config := validate.Config{ExpectRevisionUnique: h.oneEventPerWrite}
	all := append([]report.ClientReport{h.ambiguousDeletes()}, h.reports...)
	return validate.ValidateAndReturnVisualize(lg, config, all, persisted, linearizationTimeout)
}

// verdict fails unless every validation has run and succeeded.
func verdict(result validate.RobustnessResult) error {
	for _, part := range []struct {
		name   string
		result validate.Result
	}{
		{"assumptions", result.Assumptions},
		{"linearizability", result.Linearization.Result},
		{"watches", result.Watch},
		{"serializable reads", result.Serializable},
	} {
		if part.result.Status == validate.Unknown {
			return fmt.Errorf("%s: skipped", part.name)
		}
		if part.result.Status != validate.Success {
			return fmt.Errorf("%s: %v", part.name, part.result)
		}
	}
	return nil
}
