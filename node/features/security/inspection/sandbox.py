"""Calls that run in a process of their own, with limits on time, memory and file size.

A crash or an exceeded limit ends only that process. The calls that parse the content of clients are also confined (see
`confinement`), so that a flaw in a parser exposes neither keys nor other images.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

POLL_SECONDS = 0.02
MAX_RESULT_BYTES = 256 * 1024**2
MAX_REASON_CHARACTERS = 400


_MAIN = "from node.features.security.inspection.child import main; main()"


class InspectionFailed(Exception):
    """The content is malformed or exceeds a limit. The message gives the reason in words for users."""


@dataclass(frozen=True, slots=True)
class ProcessLimits:
    """The limits of one call. `file_bytes` applies to each file that it writes."""

    seconds: float = 600.0
    memory_bytes: int = 2 * 1024**3
    file_bytes: int = 8 * 1024**3


@dataclass(frozen=True, slots=True)
class IsolatedCall[Q, R]:
    """The function `module:name` in this package, which takes a request `Q` and a binary stream and returns `R`.

    The function may raise InspectionFailed. Its working directory is empty, and is deleted afterwards. Unless
    `is_confined` is false, it can open no socket, and outside its own directory only programs and libraries.
    """

    target: str
    request_type: type[Q]
    result_type: type[R]
    is_confined: bool = True

    async def run(
        self, request: Q, scratch: Path, limits: ProcessLimits, stream: AsyncIterable[bytes] | None = None
    ) -> R:
        """Run the function in a new directory below `scratch`. Errors from `stream` propagate.

        Raises:
            InspectionFailed: the function failed, crashed or exceeded a limit.
            OSError: the process could not be started, was killed, or found the disk full. The call can be repeated.
        """
        directory = await asyncio.to_thread(_prepare, scratch, msgspec.msgpack.encode(request))
        try:
            async with asyncio.timeout(limits.seconds) as timeout:
                status = await _run_process(self.target, directory, limits, stream)
            return await asyncio.to_thread(_read_result, directory, status, self.result_type)
        except TimeoutError:
            if timeout.expired():
                raise InspectionFailed(f"the time limit of {limits.seconds:g} s was exceeded") from None
            raise
        finally:
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


def find_syft() -> str | None:
    """Return the path of syft, or None. The image, the bundle and `make up` install it beside this Python."""
    return shutil.which("syft", path=str(Path(sys.executable).parent)) or shutil.which("syft")


def _prepare(scratch: Path, request: bytes) -> Path:
    scratch.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=scratch)).absolute()
    (directory / "work").mkdir()
    (directory / "request").write_bytes(request)
    return directory


def _environment(work_directory: Path) -> dict[str, str]:
    """Return only the variables that the process needs, because the node's environment can hold credentials."""
    inherited = {name: os.environ[name] for name in ("LANG", "PYTHONDONTWRITEBYTECODE") if name in os.environ}
    return {
        **inherited,
        "HOME": str(work_directory),
        "TMPDIR": str(work_directory),
        "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
    }


async def _run_process(target: str, directory: Path, limits: ProcessLimits, stream: AsyncIterable[bytes] | None) -> int:
    command = [sys.executable, "-P", "-c", _MAIN, target, str(limits.memory_bytes), str(limits.file_bytes)]
    # Unlike the event loop's own function, Popen does not copy this process, which has threads.
    process = subprocess.Popen(  # noqa: ASYNC220
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        cwd=directory / "work",
        env=_environment(directory / "work"),
        start_new_session=True,
    )
    assert process.stdin
    try:
        if stream:
            async for chunk in stream:
                try:
                    await asyncio.to_thread(process.stdin.write, chunk)
                except BrokenPipeError:  # The function need not read the whole stream.
                    break
        with suppress(BrokenPipeError):
            await asyncio.to_thread(process.stdin.close)
        while not os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):  # noqa: ASYNC110, ASYNC222
            await asyncio.sleep(POLL_SECONDS)
    finally:
        os.killpg(process.pid, signal.SIGKILL)  # The process has not been reaped yet, so the id is still its own.
        process.wait()
        with suppress(BrokenPipeError):
            process.stdin.close()
    return process.returncode


def _read_result[R](directory: Path, status: int, result_type: type[R]) -> R:
    crash_signals = (signal.SIGABRT, signal.SIGBUS, signal.SIGSEGV, signal.SIGXFSZ)
    if -status in crash_signals:
        raise InspectionFailed(f"the inspecting process crashed with status {status}, possibly for lack of memory")
    if status:
        raise OSError(f"the inspecting process was killed or ran out of disk space (status {status})")
    if (directory / "error").exists():
        raise InspectionFailed(_read_reason(directory / "error"))
    if (directory / "result").stat().st_size > MAX_RESULT_BYTES:
        raise InspectionFailed(f"the result is larger than {MAX_RESULT_BYTES // 1024**2} MiB")
    return msgspec.msgpack.decode((directory / "result").read_bytes(), type=result_type)


def _read_reason(file: Path) -> str:
    with file.open(errors="replace") as text:
        reason = text.read(MAX_REASON_CHARACTERS)
    return "".join(character if character.isprintable() else "?" for character in reason)
