"""Makes a node's processes record their SQL calls, fsyncs, jobs and messages. Python imports it at its start.

Each record is a line in the file that WORK_FILE names: the process's title, the kind of work and a detail, separated by
tabs. The product has no support for this, so it also counts the work of code that is added later.

With COUNT_CALLS, each process also counts its Python calls in the file WORK_FILE.PID, which slows it down.
"""

import mmap
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import aiohttp
import msgspec

from consensus.system import sqlite
from node.runtime import ipc_calls

_RECORDS = os.open(os.environ["WORK_FILE"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def _record(kind: str, detail: str) -> None:
    with open("/proc/self/cmdline", "rb") as command_line:
        title = command_line.read().decode().strip("\0 ")
    os.write(_RECORDS, f"{title}\t{kind}\t{' '.join(detail.split())}\n".encode())


def _recording(method: Callable[..., Any]) -> Callable[..., Any]:
    def run(connection: sqlite.Connection, statement: str, *parameters: Any) -> Any:
        _record("sql", statement)
        return method(connection, statement, *parameters)

    return run


def _recording_request(method: Callable[..., Any]) -> Callable[..., Any]:
    def run(session: aiohttp.ClientSession, verb: str, url: Any, **options: Any) -> Any:
        _record("request", str(url).partition("/meridian/peer/v1/")[2].partition("?")[0])
        return method(session, verb, url, **options)

    return run


def _recording_send(method: Callable[..., Any]) -> Callable[..., Any]:
    def run(request: Any, *arguments: Any, **options: Any) -> Any:
        _record("ipc", msgspec.msgpack.decode(request.message)[0])
        return method(request, *arguments, **options)

    return run


def _sync(function: Callable[[int], None], descriptor: int) -> None:
    _record("fsync", os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115
    function(descriptor)


def _submit(
    pool: ThreadPoolExecutor, /, *arguments: Any, submit: Any = ThreadPoolExecutor.submit, **options: Any
) -> Any:
    _record("job", pool._thread_name_prefix)
    return submit(pool, *arguments, **options)


def _count_calls() -> None:
    with open(f"{os.environ['WORK_FILE']}.{os.getpid()}", "w+b") as file:
        file.truncate(8)
        count = memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")

    def profile(frame: Any, event: str, _: Any) -> None:
        if event == "call" and frame.f_code.co_filename != __file__:
            count[0] += 1

    sys.setprofile(profile)
    threading.setprofile(profile)


if os.environ.get("COUNT_CALLS"):
    os.register_at_fork(after_in_child=_count_calls)  # The fork server starts the processes that serve.
aiohttp.ClientSession._request = _recording_request(aiohttp.ClientSession._request)
for request_type in (ipc_calls.CallRequest, ipc_calls.StreamRequest):
    request_type.send = _recording_send(request_type.send)
ThreadPoolExecutor.submit = _submit
sqlite.Connection.execute = _recording(sqlite.Connection.execute)
sqlite.Connection.executemany = _recording(sqlite.Connection.executemany)
os.fsync = partial(_sync, os.fsync)
os.fdatasync = partial(_sync, os.fdatasync)
