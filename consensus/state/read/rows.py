"""The database helpers that readers and command handlers share."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from consensus.system import sqlite

IN_CHUNK_SIZE = 100  # Values per IN (...) clause. This bounds the length and the number of distinct statements.
ResourceRows = list[tuple[str, str, bytes]]  # The kind, name and JSON spec of each resource.


def repository_id_of(connection: sqlite.Connection, name: str) -> int | None:
    """Return the id of a repository, or None. Unlike `find_repository`, this also works in a read transaction."""
    row = connection.execute("SELECT id FROM repositories WHERE name = ?", (name,)).fetchone()
    return row[0] if row else None


def select_in(connection: sqlite.Connection, query: str, prefix: Sequence[Any], values: Sequence[Any]) -> Iterator[Any]:
    """Yield the rows of a query that ends in `IN`, for any number of values (see `in_chunks`)."""
    for statement, parameters in in_chunks(query, prefix, values):
        yield from connection.execute(statement, parameters).fetchall()


def in_chunks(query: str, prefix: Sequence[Any], values: Sequence[Any]) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Complete a statement that ends in `IN`, and yield it with its parameters for each chunk of `values`.

    `prefix` holds the parameters that come before the `IN` list.
    """
    remaining = iter(values)
    while chunk := list(islice(remaining, IN_CHUNK_SIZE)):
        yield f"{query} ({','.join('?' * len(chunk))})", (*prefix, *chunk)
