// Each member has a network namespace, and the run's own namespace routes between them. A
// partition stops that routing, so the clients still reach a member that is cut off.

package main

import (
	"fmt"
	"os"
	"os/exec"
)

// link is a member's network namespace, with its veth pair to the run's namespace.
type link struct {
	device    string
	namespace string
	address   string
}

func newLink(number int) (link, error) {
	l := link{
		device:    fmt.Sprintf("veth%d", number),
		namespace: fmt.Sprintf("./namespace%d", number),
		address:   fmt.Sprintf("198.18.%d.2", number),
	}
	router := fmt.Sprintf("198.18.%d.1", number)
	err := shell(`
		device=$1 namespace=$2 address=$3 router=$4
		inside="nsenter --net=$namespace"
		touch $namespace
		unshare --net=$namespace ip link set lo up
		ip link add $device type veth peer name eth0 netns $namespace
		ip address add $router/24 dev $device
		ip link set $device up
		$inside ip address add $address/24 dev eth0
		$inside ip link set eth0 up
		$inside ip route add default via $router`,
		l.device, l.namespace, l.address, router)
	if err != nil {
		return l, err
	}
	return l, os.WriteFile("/proc/sys/net/ipv4/conf/"+l.device+"/forwarding", []byte("1"), 0)
}

// cut drops all packets between the member and its peers.
func (l link) cut() error { return l.changeRules("add") }

func (l link) heal() error { return l.changeRules("delete") }

// Packets for the clients match the kernel's earlier rule for local addresses.
func (l link) changeRules(verb string) error {
	return shell(`
		ip rule $1 priority 1 iif lo lookup main
		ip rule $1 priority 2 from $2 blackhole
		ip rule $1 priority 3 to $2 blackhole`,
		verb, l.address)
}

func shell(script string, arguments ...string) error {
	command := exec.Command("sh", append([]string{"-euc", script, "sh"}, arguments...)...)
	command.Stderr = os.Stderr
	if err := command.Run(); err != nil {
		return fmt.Errorf("configuring the network with %v: %w", arguments, err)
	}
	return nil
}
