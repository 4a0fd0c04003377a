"""Notifications to systemd, for a unit with `Type=notify` (see sd_notify(3))."""

from __future__ import annotations

import socket
from contextlib import suppress

from node.config.loader import environment


def notify_watchdog() -> None:
    """Reset the service manager's watchdog, if the unit has `WatchdogSec`."""
    if environment().get("WATCHDOG_USEC"):
        notify("WATCHDOG=1")


def notify(*assignments: str) -> None:
    """Send assignments such as "READY=1" to the service manager, if there is one. Never blocks or fails."""
    address = environment().get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # The socket is in the abstract namespace.
        address = "\0" + address[1:]

    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
        sender.sendto("\n".join(assignments).encode(), address)
