"""Makes a node's processes record their SQL calls and fsyncs. Python imports this module when it starts.

Each record is a line in the file that WORK_FILE names: the process's title, the kind of work and a detail, separated by
tabs. The product has no support for this, so it also counts the work of code that is added later.
"""

import os
import sqlite3
from collections.abc import Callable
from functools import partial
from typing import Any

_RECORDS = os.open(os.environ["WORK_FILE"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def _record(kind: str, detail: str) -> None:
    with open("/proc/self/cmdline", "rb") as command_line:
        title = command_line.read().decode().strip("\0 ")
    os.write(_RECORDS, f"{title}\t{kind}\t{' '.join(detail.split())}\n".encode())


class _RecordingConnection(sqlite3.Connection):
    def execute(self, statement: str, parameters: Any = (), /) -> sqlite3.Cursor:
        _record("sql", statement)
        return super().execute(statement, parameters)

    def executemany(self, statement: str, parameters: Any, /) -> sqlite3.Cursor:
        _record("sql", statement)
        return super().executemany(statement, parameters)


def _sync(function: Callable[[int], None], descriptor: int) -> None:
    _record("fsync", os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115
    function(descriptor)


sqlite3.connect = partial(sqlite3.connect, factory=_RecordingConnection)  # type: ignore[assignment]
os.fsync = partial(_sync, os.fsync)
os.fdatasync = partial(_sync, os.fdatasync)
