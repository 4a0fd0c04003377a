"""Makes a node's processes record their SQL calls and fsyncs. Python imports this module when it starts.

Each record is a line in the file that WORK_FILE names: the process's title, the kind of work and a detail, separated by
tabs. The product has no support for this, so it also counts the work of code that is added later.
"""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from consensus.system import sqlite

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


def _sync(function: Callable[[int], None], descriptor: int) -> None:
    _record("fsync", os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115
    function(descriptor)


sqlite.Connection.execute = _recording(sqlite.Connection.execute)
sqlite.Connection.executemany = _recording(sqlite.Connection.executemany)
os.fsync = partial(_sync, os.fsync)
os.fdatasync = partial(_sync, os.fdatasync)
