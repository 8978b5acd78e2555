package harness

import (
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// packetDelayer delays or drops packets. It is a port of the bridge whose other end is this process. The
// kernel sends it the packets of slow links, and the detour returns each packet when it is due.
type packetDelayer struct {
	port  *os.File
	links *Links
	wg    sync.WaitGroup
	done  chan struct{}
}

// maxQueuedPackets is the number of packets that may wait for one link. Like a router, the detour drops
// further ones.
const maxQueuedPackets = 256

// openPacketDelayer creates the port, named detour, in the network namespace of s.
func openPacketDelayer(s *process.Spawner, links *Links) (*packetDelayer, error) {
	d := &packetDelayer{links: links, done: make(chan struct{})}
	if err := s.Do(func() error {
		fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
		if err != nil {
			return err
		}
		request, err := unix.NewIfreq("detour")
		if err == nil {
			request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
			err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
		}
		d.port = os.NewFile(uintptr(fd), "detour")
		return err
	}); err != nil {
		_ = d.port.Close()
		return nil, fmt.Errorf("a port of the bridge: %w", err)
	}
	d.wg.Go(d.run)
	return d, nil
}

type packet struct {
	bytes []byte
	due   time.Time
}

func (d *packetDelayer) run() {
	under := map[[2]int]chan packet{}
	buf := make([]byte, 64<<10)
	for {
		n, err := d.port.Read(buf)
		if err != nil {
			return
		}
		// Last bytes of the two MAC addresses, which identify the nodes.
		from, to := int(buf[11]), int(buf[5])
		if n < 14 || from >= len(d.links.rules) || to >= len(d.links.rules) {
			continue
		}
		due, lost := d.links.scheduleDelivery(from, to, n)
		if lost {
			continue
		}
		pair := [2]int{from, to}
		link := under[pair]
		if link == nil {
			link = make(chan packet, maxQueuedPackets)
			under[pair] = link
			d.wg.Go(func() { d.deliver(link) })
		}
		select {
		case link <- packet{append([]byte(nil), buf[:n]...), due}:
		default:
		}
	}
}

// deliver returns the packets of a link in order.
func (d *packetDelayer) deliver(under <-chan packet) {
	for {
		select {
		case <-d.done:
			return
		case p := <-under:
			select {
			case <-d.done:
				return
			case <-time.After(time.Until(p.due)):
			}
			if _, err := d.port.Write(p.bytes); err != nil {
				return
			}
		}
	}
}

func (d *packetDelayer) close() {
	close(d.done)
	d.port.Close()
	d.wg.Wait()
}
