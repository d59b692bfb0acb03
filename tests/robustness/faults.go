// The faults of a run. Their durations are numbers of revisions, so that a busy machine tests as
// much as an idle one. Compaction is part of the load, and continues through all faults.

package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
)

const (
	revisionsBeforeFaults = 100
	revisionsDuringOutage = 50
	revisionsAfterFault   = 30
)

type fault struct {
	name   string
	inject func(cluster, *rand.Rand) error
}

// injectFaults injects each kind of fault once, and waits for all members to recover from it.
func injectFaults(members cluster, rng *rand.Rand) error {
	kill := fault{"kill", outage((*member).kill, (*member).start)}
	if rng.IntN(3) == 0 {
		kill = fault{"kill of all members", restartAll}
	}
	faults := []fault{
		kill,
		{"pause", outage((*member).pause, (*member).resume)},
		{"partition", outage((*member).cut, (*member).heal)},
		{"defragmentation", defragment},
	}
	if _, err := members.advance(revisionsBeforeFaults); err != nil {
		return fmt.Errorf("before the faults: %w", err)
	}
	for _, i := range rng.Perm(len(faults)) {
		log.Print("fault: ", faults[i].name)
		if err := faults[i].inject(members, rng); err != nil {
			return fmt.Errorf("%s: %w", faults[i].name, err)
		}
		log.Print("the fault has ended")
		if _, err := members.advance(revisionsAfterFault); err != nil {
			return fmt.Errorf("after the %s: %w", faults[i].name, err)
		}
	}
	return nil
}

// outage makes a fault that disables one member while the majority commits writes. The victim is
// the leader in half of the outages.
func outage(begin, end func(*member) error) func(cluster, *rand.Rand) error {
	return func(members cluster, rng *rand.Rand) error {
		leader, err := members.leader()
		if err != nil {
			return err
		}
		index := leader
		if rng.IntN(2) == 0 {
			index = (leader + 1 + rng.IntN(len(members)-1)) % len(members)
		}
		victim, majority := members[index], slices.Concat(members[:index], members[index+1:])
		log.Printf("the victim is %s, and the leader %s", victim.name, members[leader].name)
		if err := begin(victim); err != nil {
			return err
		}
		reached, err := majority.advance(revisionsDuringOutage)
		if err != nil {
			return err
		}
		if watched := victim.watched.Load(); reached-revisionsDuringOutage/2 < watched {
			return fmt.Errorf("no effect: %s has followed to revision %d", victim.name, watched)
		}
		return end(victim)
	}
}

func restartAll(members cluster, _ *rand.Rand) error {
	if err := members.kill(); err != nil {
		return err
	}
	return members.start()
}

func defragment(members cluster, _ *rand.Rand) error {
	return members.each(func(m *member) error {
		ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
		defer cancel()
		_, err := m.client.Defragment(ctx, m.clientURL())
		return err
	})
}
