"""Mutations that each remove one fsync call from the production code. The simulation must detect them all."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FunctionType

from chaos.powercut.fsyncs import FsyncRemoval, find_fsyncs

PROJECT_ROOT = Path(__file__).resolve().parents[3]
_SIMULATED_PATHS = (
    "consensus/log/wal.py",
    "consensus/log/segments.py",
    "consensus/system/atomic_file.py",
    "consensus/raft/",
)


def log_fsyncs() -> list[FsyncRemoval]:
    """Return the fsync calls of the log.

    The state's fsyncs are excluded, because they are made by SQLite or apply to files that are not simulated.
    """
    return [removal for removal in find_fsyncs(PROJECT_ROOT) if removal.path.startswith(_SIMULATED_PATHS)]


@contextmanager
def skip_fsync(removal: FsyncRemoval) -> Iterator[None]:
    """Recompile the function that contains an fsync call without that call, for the duration of the context."""
    module = importlib.import_module(removal.path.removesuffix(".py").replace("/", "."))
    lines = (PROJECT_ROOT / removal.path).read_text().splitlines(keepends=True)
    first_line = lines[removal.first_line - 1]
    indent = first_line.removesuffix(first_line.lstrip())
    lines[removal.first_line - 1 : removal.last_line] = [
        f"{indent}pass\n",
        *["\n"] * (removal.last_line - removal.first_line),
    ]
    qualified_name = removal.description.partition(":")[0]
    function: object = module
    for name in qualified_name.split("."):
        function = getattr(function, name)

    function = getattr(function, "__func__", function)
    assert isinstance(function, FunctionType)
    function = inspect.unwrap(function)
    assert isinstance(function, FunctionType)
    original = function.__code__
    module_code = compile("".join(lines), str(module.__file__), "exec", dont_inherit=True)
    function.__code__ = _find_code(module_code, original)
    try:
        yield
    finally:
        function.__code__ = original


def _find_code(code: CodeType, original: CodeType) -> CodeType:
    stack = [code]
    while stack:
        candidate = stack.pop()
        if candidate.co_qualname == original.co_qualname:
            return candidate
        stack += [inner for inner in candidate.co_consts if isinstance(inner, CodeType)]
    raise ValueError(f"{original.co_qualname} was not found in {original.co_filename}")
