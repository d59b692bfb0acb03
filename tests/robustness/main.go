// Command robustness runs three members under faults, and checks the recorded history with etcd's
// models for linearizability, serializable reads and watches.
//
// run.sh starts it once for each seed, in new namespaces and in a directory where `etcd` is the
// tested program. The seed fixes the traffic profile, the members' flags and the faults. It does
// not fix the requests or their timing, so a failure may need several repeats.
package main

import (
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"time"
)

// These timeouts only end a run that hangs. A slow machine takes longer for the same checks.
const (
	stepTimeout = time.Minute
	runTimeout  = 10 * time.Minute
)

func main() {
	log.SetFlags(log.Lmicroseconds | log.LUTC)
	// The kernel kills the members when the first process of their namespace exits.
	if os.Getpid() != 1 || len(os.Args) != 2 {
		log.Fatal("this program needs its own namespaces: start it with `make robustness`")
	}
	seed, err := strconv.ParseUint(os.Args[1], 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	time.AfterFunc(runTimeout, func() { log.Fatalf("the run takes over %v", runTimeout) })
	if err := run(seed); err != nil {
		log.Fatal(err)
	}
}

func run(seed uint64) error {
	began := time.Now()
	rng := rand.New(rand.NewPCG(seed, 0))
	profile := profiles[seed%uint64(len(profiles))]
	members, err := startCluster(rng)
	if err != nil {
		return err
	}
	load, err := startLoad(members, profile)
	if err != nil {
		return err
	}
	err = injectFaults(members, rng)
	if err == nil {
		err = load.finish()
	}
	recorded := load.history()
	if err = errors.Join(err, members.kill()); err == nil {
		err = recorded.check()
	}
	if err != nil {
		return errors.Join(recorded.save(), err)
	}
	fmt.Printf("%s, %v, %.0f s\n", profile.name, recorded.count(), time.Since(began).Seconds())
	return nil
}

// await repeats attempt until it succeeds, for at most stepTimeout.
func await(goal string, attempt func() error) error {
	deadline := time.Now().Add(stepTimeout)
	for {
		err := attempt()
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("waited %v for %s: %w", stepTimeout, goal, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}
