"""The commands that a drill runs, such as hooks."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from chaos.drills.targets import run_command
from tests.support.waiting import until


async def test_command_that_exits_during_an_abort_causes_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def exit_before_the_signal(group: int, signum: int) -> None:
        os.kill(group, signal.SIGKILL)
        raise ProcessLookupError

    monkeypatch.setattr(os, "killpg", exit_before_the_signal)
    started = tmp_path / "started"
    command = asyncio.create_task(run_command("hook", ["sh", "-c", f"touch {started}; exec sleep 60"], None))
    await until(started.exists)

    command.cancel()
    with pytest.raises(asyncio.CancelledError):
        await command
