"""The entry point of the process that `sandbox` starts for each isolated call."""

from __future__ import annotations

import ctypes
import errno
import importlib
import os
import resource
import signal
import sys
import sysconfig
from pathlib import Path

import msgspec

import consensus
import node
from node.features.security.inspection.confinement import confine
from node.features.security.inspection.model import CALLS, ImageRequest
from node.features.security.inspection.sandbox import InspectionFailed

NICENESS = 5

_PR_SET_PDEATHSIG = 1
_SYSTEM_PATHS = ("/bin", "/usr/bin", "/lib", "/lib64", "/usr/lib", "/usr/lib64", "/etc/ld.so.cache")


def main() -> None:
    """Run the call that the command line names, and write the file `result` or `error` beside the request."""
    target = sys.argv[1]
    memory_bytes = int(sys.argv[2])
    file_bytes = int(sys.argv[3])
    _limit_process(memory_bytes, file_bytes)

    directory = Path.cwd().parent
    try:
        _run_call(target, directory)
    except InspectionFailed as error:
        reason = str(error)
    except MemoryError:
        reason = f"the memory limit of {memory_bytes // 1024**2} MiB was exceeded"
    except Exception as error:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EINTR):
            raise SystemExit(os.EX_TEMPFAIL) from error
        reason = f"unexpected error: {error!r}"
    else:
        return

    (directory / "error").write_text(reason, errors="replace")


def _limit_process(memory_bytes: int, file_bytes: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # The process ends when its parent does.
    os.nice(NICENESS)
    resource.setrlimit(resource.RLIMIT_DATA, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes, file_bytes))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def _run_call(target: str, directory: Path) -> None:
    request = msgspec.msgpack.decode((directory / "request").read_bytes(), type=CALLS[target].request_type)

    module_name, _, function_name = target.partition(":")
    module = importlib.import_module(f"{__package__}.{module_name}")
    function = getattr(module, function_name)

    if CALLS[target].is_confined:
        programs = [Path(request.program)] if isinstance(request, ImageRequest) else []
        confine(readable=[*_code_directories(), *programs], writable=[directory, Path(os.devnull)])

    result = function(request, sys.stdin.buffer)
    (directory / "result").write_bytes(msgspec.msgpack.encode(result))


def _code_directories() -> list[Path]:
    """Return the places of programs, modules and libraries. A data directory can be in their parents."""
    python = [sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")]
    python.append(f"{sys.base_prefix}/lib")
    return list(map(Path, [*python, *node.__path__, *consensus.__path__, *_SYSTEM_PATHS]))
