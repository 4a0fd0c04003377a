"""Notifications to systemd. tests/e2e/membership/test_shared_key.py checks when a real node sends them."""

import socket
from pathlib import Path

import pytest

from node.supervisor.systemd import notify, notify_watchdog


@pytest.mark.timeout(60)
def test_notification_arrives_and_never_blocks_or_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # The absolute path may be too long for a socket.
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    notify("STATUS=Nothing is listening")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("notify")
        for _ in range(1000):  # This is more than the socket's queue holds.
            notify("READY=1", "STATUS=Serving")
        assert manager.recv(100) == b"READY=1\nSTATUS=Serving"


def test_watchdog_is_notified_only_if_the_unit_has_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.delenv("WATCHDOG_USEC", raising=False)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as manager:
        manager.bind("notify")
        notify_watchdog()
        notify("READY=1")
        monkeypatch.setenv("WATCHDOG_USEC", "60000000")
        notify_watchdog()
        assert [manager.recv(100), manager.recv(100)] == [b"READY=1", b"WATCHDOG=1"]
