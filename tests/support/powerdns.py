"""Runs a real PowerDNS server on the files of `meridian region dns generate`."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from chaos.lab.nameservers import PDNS_SERVER


@contextlib.contextmanager
def powerdns(directory: Path) -> Iterator[Path]:
    """Run PowerDNS with the configuration in `directory`, and yield the path of its log."""
    server, log = PDNS_SERVER or pytest.skip("pdns_server is not installed"), directory / "pdns.log"
    line = [*KILL_ON_PARENT_EXIT, server, "--config-dir=.", "--socket-dir=.", "--disable-syslog"]
    with (
        log.open("wb") as output,
        subprocess.Popen(line, cwd=directory, env={"PATH": "/usr/bin:/bin"}, stdout=output, stderr=output) as process,
    ):
        try:
            yield log
        finally:
            process.kill()
