// The members' processes, and the requests that inspect them. The history omits these requests.

package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	clusterSize    = 3
	inspectTimeout = 2 * time.Second
)

type cluster []*member

type member struct {
	link
	name    string
	flags   []string
	command *exec.Cmd
	client  *clientv3.Client
	// The last revision for which the member's watch of all keys has delivered an event.
	watched atomic.Int64
}

func startCluster(rng *rand.Rand) (cluster, error) {
	var members cluster
	var peers []string
	for number := 1; number <= clusterSize; number++ {
		link, err := newLink(number)
		if err != nil {
			return nil, err
		}
		m := &member{link: link, name: fmt.Sprintf("member%d", number)}
		members, peers = append(members, m), append(peers, m.name+"="+m.peerURL())
	}
	if os.Getenv("DISTANT") != "" {
		if err := members[clusterSize-1].moveAway(); err != nil {
			return nil, err
		}
	}
	flags := []string{
		"--initial-cluster=" + strings.Join(peers, ","),
		"--heartbeat-interval=50", "--election-timeout=500",
		"--watch-progress-notify-interval=100ms",
	}
	if rng.IntN(2) == 0 {
		// With so short a log, a member needs a snapshot after an outage.
		flags = append(flags, "--snapshot-count=20", "--snapshot-catchup-entries=10")
	}
	log.Print("flags: ", flags)
	for _, m := range members {
		m.flags = flags
	}
	if err := members.start(); err != nil {
		return nil, err
	}
	return members, members.each((*member).connect)
}

func (c cluster) start() error { return c.each((*member).start) }

func (c cluster) kill() error { return c.each((*member).kill) }

func (c cluster) each(action func(*member) error) error {
	for _, m := range c {
		if err := action(m); err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
	}
	return nil
}

func (c cluster) endpoints() (urls []string) {
	for _, m := range c {
		urls = append(urls, m.clientURL())
	}
	return urls
}

// leader waits for a member that reports itself as the leader, and returns its index.
func (c cluster) leader() (index int, err error) {
	err = await("a leader", func() error {
		ctx, cancel := context.WithTimeout(context.Background(), inspectTimeout)
		defer cancel()
		for i, m := range c {
			status, err := m.client.Status(ctx, m.clientURL())
			if err == nil && status.Leader == status.Header.MemberId {
				index = i
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return index, err
}

func (m *member) clientURL() string { return "http://" + m.address + ":2379" }

func (m *member) peerURL() string { return "http://" + m.address + ":2380" }

func (m *member) start() error {
	output, err := os.OpenFile(m.name+".log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer output.Close()
	m.command = exec.Command("nsenter", append([]string{
		"--net=" + m.namespace, "./etcd", "--name=" + m.name, "--data-dir=" + m.name,
		"--listen-client-urls=" + m.clientURL(), "--advertise-client-urls=" + m.clientURL(),
		"--listen-peer-urls=" + m.peerURL(), "--initial-advertise-peer-urls=" + m.peerURL(),
	}, m.flags...)...)
	// The user's ETCD_* variables and proxies must not configure the member.
	m.command.Env = []string{"PATH=" + os.Getenv("PATH")}
	m.command.Stdout, m.command.Stderr = output, output
	return m.command.Start()
}

// connect makes the member's client, and waits until the member serves it.
func (m *member) connect() (err error) {
	config := clientv3.Config{Endpoints: []string{m.clientURL()}, Logger: zap.NewNop()}
	if m.client, err = clientv3.New(config); err == nil {
		_, err = m.revision()
	}
	return err
}

// kill ends the process, and fails if it had already exited or crashed.
func (m *member) kill() error {
	err := errors.Join(m.command.Process.Kill(), m.command.Wait())
	state := m.command.ProcessState
	if state == nil {
		return err
	}
	if state.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		return fmt.Errorf("the process ended before it was killed: %v", state)
	}
	return nil
}

func (m *member) pause() error { return m.command.Process.Signal(syscall.SIGSTOP) }

func (m *member) resume() error { return m.command.Process.Signal(syscall.SIGCONT) }

// revision waits until the member answers a linearizable read, and returns its revision.
func (m *member) revision() (revision int64, err error) {
	err = await("a read from "+m.name, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), inspectTimeout)
		defer cancel()
		response, err := m.client.Get(ctx, "any")
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision, err
}
