"""The child process that compiles and evaluates CEL expressions, because the library has no limit on memory.

A short expression can need gigabytes, and so can an ordinary one on a large image. The process starts on first use, and
ends with its parent. Each request and each reply is a line of JSON. This module imports nothing else of the product.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

VARIABLES = ("image", "scan", "signatures")
MAX_MEMORY_BYTES = 512 * 1024**2
MAX_CPU_SECONDS = 5  # For one request.


class Outcome(NamedTuple):
    """The value of an expression, or why it has none. A compilation has only the `problem`."""

    value: bool = False
    problem: str = ""


class ExpressionProcess:
    """The parent's side of the process. It serves one thread at a time, and is replaced when it has ended."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        atexit.register(self.stop)

    def run(self, text: str, variables: object = None) -> Outcome:
        """Evaluate an expression, or without variables only compile it. Blocks.

        Raises:
            OSError: the process could not be started, or was killed. The call can be repeated.
        """
        request = json.dumps([text, variables]).encode() + b"\n"
        with self._lock:
            if self._process is None or self._process.poll() is not None:
                self.stop()
                self._process = _start()
            assert self._process.stdin
            assert self._process.stdout

            with suppress(BrokenPipeError):
                self._process.stdin.write(request)
                self._process.stdin.flush()
            reply = self._process.stdout.readline()
            if reply.endswith(b"\n"):
                return Outcome(*json.loads(reply))
            status = self._process.wait()

        if status == -signal.SIGPROF:
            return Outcome(problem=f"it needs more than {MAX_CPU_SECONDS} s of CPU time")
        if status in (-signal.SIGABRT, -signal.SIGSEGV):
            return Outcome(problem=f"it needs more than {MAX_MEMORY_BYTES // 1024**2} MiB of memory")
        raise OSError(f"the process that evaluates expressions ended with status {status}")

    def stop(self) -> None:
        """End the process, if it runs."""
        if self._process:
            with suppress(BrokenPipeError), self._process:
                self._process.kill()
            self._process = None


def _start() -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-B", "-P", __file__, str(MAX_MEMORY_BYTES), str(MAX_CPU_SECONDS)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env={"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},  # The node's variables can hold credentials.
        start_new_session=True,
    )


def _serve(memory_bytes: int, cpu_seconds: float) -> None:
    import resource  # The CLI imports this module on systems that lack it.

    inherited_bytes, _ = resource.getrlimit(resource.RLIMIT_DATA)
    if inherited_bytes == resource.RLIM_INFINITY or inherited_bytes > memory_bytes:
        resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    try:
        for line in sys.stdin.buffer:
            signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
            sys.stdout.write(json.dumps(_outcome(*json.loads(line))) + "\n")
            sys.stdout.flush()
    except MemoryError:
        os.abort()  # The library does the same if it cannot raise the error.


def _outcome(text: str, variables: object) -> Outcome:
    from cel_expr_python import cel

    try:
        compiled = _compile(text)
        if variables is None:
            is_boolean = compiled.return_type() in (cel.Type.BOOL, cel.Type.DYN)
            return Outcome(problem="" if is_boolean else "it must be true or false")

        result = compiled.eval(data=variables)
        value = result.value()  # The value of an error is its message.
    except RuntimeError as error:
        return Outcome(problem=_reason(error))

    if isinstance(value, bool):
        return Outcome(value)
    return Outcome(problem=_reason(value) if result.type().name() == "ERROR" else "its value is not true or false")


@lru_cache(maxsize=512)
def _compile(text: str) -> Any:
    from cel_expr_python import cel

    return cel.NewEnv(variables=dict.fromkeys(VARIABLES, cel.Type.DYN)).compile(text)


def _reason(error: object) -> str:
    first_line = str(error).partition("\n")[0]
    _status, _, message = first_line.partition(": ")
    return message.removeprefix("ERROR: <input>:")[:200] or "the library gave no reason"


if __name__ == "__main__":
    _serve(int(sys.argv[1]), float(sys.argv[2]))
