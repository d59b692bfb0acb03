// A distant member: its packets to and from its peers take a link of 100 ms and 10 Mbit/s. They are
// routed through a TUN device, because many kernels of virtual machines lack `tc netem`.

package main

import (
	"log"
	"net/netip"
	"os"
	"syscall"
	"time"
	"unsafe"
)

const (
	distantDevice         = "distant"
	distantDelay          = 50 * time.Millisecond
	distantBytesPerSecond = 1_250_000
	// A router drops the packets that would wait longer for the link.
	distantQueueingMax = 100 * time.Millisecond
	packetBytesMax     = 2048
	// More packets than the link holds in both delays.
	packetsInFlightMax = 8192
)

type packet struct {
	bytes []byte
	due   time.Time
}

// moveAway puts the member behind the distant link. Its clients stay near.
func (l link) moveAway() error {
	device, err := openTun(distantDevice)
	if err != nil {
		return err
	}
	go relay(device, netip.MustParseAddr(l.address))
	// The rules of a partition come first.
	return shell(`
		device=$1 address=$2
		ip link set $device txqueuelen 10000 up
		echo 1 >/proc/sys/net/ipv4/conf/$device/forwarding
		for filter in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$filter; done
		ip route add default dev $device table 100
		ip rule add priority 10 iif lo lookup main
		ip rule add priority 11 iif $device lookup main
		ip rule add priority 12 from $address lookup 100
		ip rule add priority 13 to $address lookup 100`,
		distantDevice, l.address)
}

func openTun(name string) (*os.File, error) {
	descriptor, err := syscall.Open("/dev/net/tun", syscall.O_RDWR|syscall.O_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("open /dev/net/tun", err)
	}
	// struct ifreq of netdevice(7).
	request := struct {
		name  [syscall.IFNAMSIZ]byte
		flags uint16
		_     [22]byte
	}{flags: syscall.IFF_TUN | syscall.IFF_NO_PI}
	copy(request.name[:], name)
	_, _, errno := syscall.Syscall(syscall.SYS_IOCTL,
		uintptr(descriptor), syscall.TUNSETIFF, uintptr(unsafe.Pointer(&request)))
	if errno != 0 {
		return nil, os.NewSyscallError("TUNSETIFF", errno)
	}
	return os.NewFile(uintptr(descriptor), name), nil
}

// relay returns the device's packets to it, after their time on the link.
func relay(device *os.File, distant netip.Addr) {
	outward, inward := newDirection(device), newDirection(device)
	for {
		bytes := make([]byte, packetBytesMax)
		length, err := device.Read(bytes)
		if err != nil {
			log.Fatal("reading from the distant link: ", err)
		}
		// An IPv4 header has the destination at these bytes.
		if netip.AddrFrom4([4]byte(bytes[16:20])) == distant {
			outward(bytes[:length])
		} else {
			inward(bytes[:length])
		}
	}
}

// newDirection returns the function that sends a packet in one direction of the link.
func newDirection(device *os.File) func([]byte) {
	packets := make(chan packet, packetsInFlightMax)
	go func() {
		for p := range packets {
			time.Sleep(time.Until(p.due))
			if _, err := device.Write(p.bytes); err != nil {
				log.Fatal("writing to the distant link: ", err)
			}
		}
	}()
	var free time.Time
	return func(bytes []byte) {
		queueing := max(time.Until(free), 0)
		if queueing > distantQueueingMax {
			return
		}
		free = time.Now().Add(queueing + time.Duration(len(bytes))*time.Second/distantBytesPerSecond)
		packets <- packet{bytes, free.Add(distantDelay)}
	}
}
