"""Notifications to systemd. tests/e2e/membership/test_shared_key.py checks when a real node sends them."""

import socket
from pathlib import Path

import pytest

from node.supervisor.systemd import notify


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
