"""The queries on the pulls in a member's file. A repository has the name that it had at the time of the pull."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from consensus.state.read.repository_names import NameTimes
from consensus.system import sqlite

_OF_IMAGE = "repository = ? AND digest IN (SELECT value FROM json_each(?))"


class ConsumerRow(NamedTuple):
    """The pulls of an image by one client."""

    principal: str
    address: str
    client: str
    pulls: int
    last_ms: int


def read_consumers(
    connection: sqlite.Connection, name: NameTimes, digests: Sequence[str], limit: int
) -> list[ConsumerRow]:
    """Return up to `limit` clients that have pulled any of an image's manifests: the latest of each principal first."""
    query = f"""
        SELECT principal, address, client, max(sum(direct_pulls), max(pulls)), max(last_ms) AS time_ms FROM consumers
        WHERE {_OF_IMAGE} AND last_ms BETWEEN ? AND ? GROUP BY principal, address, client
        ORDER BY row_number() OVER (PARTITION BY principal ORDER BY max(last_ms) DESC), time_ms DESC LIMIT ?"""  # noqa: S608
    values = (name.name, _json(digests), name.since_ms, name.until_ms, limit)
    return [ConsumerRow(*row) for row in connection.execute(query, values)]


def has_omitted_consumers(connection: sqlite.Connection, name: NameTimes, digests: Sequence[str]) -> bool:
    """Return whether a consumer of any of the manifests was dropped because its project had too many."""
    query = f"SELECT 1 FROM pulled_images WHERE {_OF_IMAGE} AND last_ms >= ? AND has_omissions LIMIT 1"  # noqa: S608
    return connection.execute(query, (name.name, _json(digests), name.since_ms)).fetchone() is not None


def _json(values: Sequence[str]) -> str:
    return msgspec.json.encode(values).decode()
