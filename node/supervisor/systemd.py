"""Notifications to systemd, for a unit with `Type=notify` (see sd_notify(3))."""

from __future__ import annotations

import socket
from contextlib import suppress

from node.config.loader import environment


def notify(*assignments: str) -> None:
    """Send assignments such as "READY=1" to the service manager, if there is one. Never blocks or fails."""
    if address := environment().get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            sender.sendto("\n".join(assignments).encode(), "\0" + address[1:] if address[0] == "@" else address)
