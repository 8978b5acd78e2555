//go:build !linux

package mux

import (
	"net"
	"time"
)

func setTCPUserTimeout(net.Conn, time.Duration) {}

func unackedBytes(net.Conn) int { return -1 }
