// Package systemd tells systemd how this process is doing, if systemd started it.
//
// It assumes a unit with Type=notify, and perhaps WatchdogSec=. Anywhere else it does nothing.
package systemd

import (
	"context"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
)

// maxStatusCheckInterval is the longest time between two checks of the state.
const maxStatusCheckInterval = 2 * time.Second

// RunNotifier says that the process is up, and keeps its state and its watchdog up to date until ctx
// ends. Then it says that the process stops. When alive returns an error, the watchdog hears
// nothing, and systemd starts the process again. state returns a few words for "systemctl status".
func RunNotifier(ctx context.Context, checkAlive func() error, statusText func() string) {
	if up, err := daemon.SdNotify(false, daemon.SdNotifyReady); err != nil || !up {
		return
	}
	every, watchdog := maxStatusCheckInterval, false
	if limit, err := daemon.SdWatchdogEnabled(false); err == nil && limit > 0 {
		every, watchdog = min(every, limit/3), true
	}
	tick := time.NewTicker(every)
	defer tick.Stop()
	for shown := ""; ; {
		if now := statusText(); now != shown {
			shown = now
			_, _ = daemon.SdNotify(false, "STATUS="+now)
		}
		if watchdog && checkAlive() == nil {
			_, _ = daemon.SdNotify(false, daemon.SdNotifyWatchdog)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			_, _ = daemon.SdNotify(false, daemon.SdNotifyStopping)
			return
		}
	}
}
