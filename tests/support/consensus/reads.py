"""A test helper that runs each read in its own read transaction."""

from collections.abc import Callable
from typing import Any

from consensus.state.read.view import StateReader


class SingleReads:
    """A proxy with the methods of `ReadTxn` that opens a new transaction for each call."""

    def __init__(self, reader: StateReader) -> None:
        self._reader = reader

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: self._reader.read_blocking(lambda txn: getattr(txn, name)(*args, **kwargs))
