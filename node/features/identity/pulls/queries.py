"""The queries on the pulls in a member's file. A repository has the name that it had at the time of the pull."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from consensus.model.projects import project_of
from consensus.state.commands.usage import DAY_MS
from consensus.state.read.repository_names import NameTimes
from consensus.system import clock, sqlite
from node.features.identity.pulls.requests import PULL_MS, ConsumerKey, PullTotals, Requests

CONSUMER_DAYS = 30
IMAGE_DAYS = 90
MAX_PROJECT_CONSUMERS = 20_000  # Pairs of a client and a manifest.
MAX_FORGOTTEN_ROWS = 10_000

_OF_IMAGE = "repository = ? AND digest IN (SELECT value FROM json_each(?))"
_ADD_CONSUMER = (
    "INSERT INTO consumers VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE"
    " SET pulls = pulls + excluded.pulls, direct_pulls = direct_pulls + excluded.direct_pulls,"
    " open_heads = excluded.open_heads, last_ms = max(last_ms, excluded.last_ms)"
)
_ADD_IMAGE = (
    "INSERT INTO pulled_images VALUES (NULL, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE"
    " SET last_ms = max(last_ms, excluded.last_ms), daily_pulls = excluded.daily_pulls,"
    " omitted_ms = max(omitted_ms, excluded.omitted_ms)"
)
_DROP_OLDEST = (
    "DELETE FROM consumers WHERE id IN"
    " (SELECT id FROM consumers WHERE project = ? AND principal = ? ORDER BY last_ms LIMIT ?)"
    " RETURNING last_ms, repository, digest"
)
_MARK_OMISSION = "UPDATE pulled_images SET omitted_ms = max(omitted_ms, ?) WHERE repository = ? AND digest = ?"


@dataclass(slots=True)
class ImageUse:
    """The pulls of a manifest by all clients in a short time. `direct_pulls` are those that count as a whole image."""

    repository: str
    digest: str
    pulls: int = 0
    direct_pulls: int = 0
    last_ms: int = 0


class ImagePulls(NamedTuple):
    """The number of pulls of a manifest. `id` is its position in the file."""

    id: int
    repository: str
    digest: str
    pulls: int


class ConsumerRow(NamedTuple):
    """The pulls of an image by one client. `is_shared` is 1 if it got only entries, through another index."""

    principal: str
    address: str
    client: str
    pulls: int
    last_ms: int
    is_shared: int


def read_consumers(
    connection: sqlite.Connection, name: NameTimes, whole: Sequence[str], entries: Sequence[str], limit: int
) -> list[ConsumerRow]:
    """Return up to `limit` clients that have pulled any of an image's manifests: the latest of each principal first."""
    query = f"""
        SELECT principal, address, client, max(sum(direct_pulls), max(pulls)), max(last_ms) AS time_ms,
        NOT max(direct_pulls > 0 OR digest IN (SELECT value FROM json_each(?))) FROM consumers
        WHERE {_OF_IMAGE} AND last_ms BETWEEN ? AND ? GROUP BY principal, address, client
        ORDER BY row_number() OVER (PARTITION BY principal ORDER BY max(last_ms) DESC), time_ms DESC LIMIT ?"""  # noqa: S608
    values = (_json(whole), name.name, _json([*whole, *entries]), name.since_ms, name.until_ms, limit)
    return [ConsumerRow(*row) for row in connection.execute(query, values)]


def has_omitted_consumers(connection: sqlite.Connection, name: NameTimes, digests: Sequence[str]) -> bool:
    """Return whether a consumer of any of the manifests was dropped, because there were too many."""
    query = f"SELECT 1 FROM pulled_images WHERE {_OF_IMAGE} AND omitted_ms >= ?"  # noqa: S608
    return bool(connection.execute(query, (name.name, _json(digests), name.since_ms)).fetchall())


def read_image_pulls(connection: sqlite.Connection, since_ms: int, after_id: int, limit: int) -> list[ImagePulls]:
    """Return up to `limit` manifests that were pulled since a Unix time. The counts include all of its day."""
    query = (
        "SELECT id, repository, digest, daily_pulls FROM pulled_images NOT INDEXED"
        " WHERE id > ? AND last_ms >= ? ORDER BY id LIMIT ?"
    )
    images = []
    for image_id, repository, digest, daily_pulls in connection.execute(query, (after_id, since_ms, limit)):
        pulls = sum(_days_since(daily_pulls, since_ms // DAY_MS).values())
        images.append(ImagePulls(image_id, repository, digest, pulls))
    return images


def was_pulled_since(connection: sqlite.Connection, repository: str, digest: str, since_ms: int) -> bool:
    """Return whether a client has pulled or resolved a manifest at this member since a Unix time."""
    query = "SELECT 1 FROM pulled_images WHERE repository = ? AND digest = ? AND last_ms >= ?"
    return bool(connection.execute(query, (repository, digest, since_ms)).fetchall())


def known_since_ms(connection: sqlite.Connection) -> int:
    """Return the Unix time since which the file has every pulled image."""
    ((upgraded_ms,),) = connection.execute("SELECT coalesce(max(until_ms), 0) FROM unknown_pulls")
    return max(int(upgraded_ms), clock.cluster_ms() - IMAGE_DAYS * DAY_MS)


def add_requests(
    connection: sqlite.Connection, key: ConsumerKey, requests: Requests, indexes: Collection[str]
) -> PullTotals:
    """Add a client's requests for a manifest that is in `indexes`, and return the pulls that they amount to."""

    def recent_heads(digests: Collection[str]) -> list[int]:
        query = (
            f"SELECT open_heads FROM consumers WHERE {_OF_IMAGE}"  # noqa: S608
            " AND principal = ? AND address = ? AND client = ? AND last_ms >= ?"
        )
        values = (key.repository, _json(digests), key.principal, key.address, key.client, requests.last_ms - PULL_MS)
        return [heads for (heads,) in connection.execute(query, values)]

    follows_index = bool(requests.gets_by_digest and indexes and recent_heads(indexes))
    totals = requests.totals(sum(recent_heads([key.digest])), follows_index=follows_index)
    connection.execute(_ADD_CONSUMER, (*key, project_of(key.repository), *totals, requests.last_ms))
    return totals


def add_use(connection: sqlite.Connection, use: ImageUse, *, has_omitted_consumers: bool) -> None:
    """Add pulls to the daily counts of a manifest."""
    query = "SELECT daily_pulls FROM pulled_images WHERE repository = ? AND digest = ?"
    rows = connection.execute(query, (use.repository, use.digest)).fetchall()
    day = use.last_ms // DAY_MS
    daily_pulls = _days_since(rows[0][0], day - IMAGE_DAYS) if rows else {}
    daily_pulls[day] = daily_pulls.get(day, 0) + use.pulls

    omitted_ms = use.last_ms if has_omitted_consumers else 0
    encoded = msgspec.msgpack.encode(daily_pulls)
    connection.execute(_ADD_IMAGE, (use.repository, use.digest, use.last_ms, encoded, omitted_ms))


def limit_consumers(connection: sqlite.Connection, project: str) -> None:
    """Drop a project's consumers beyond MAX_PROJECT_CONSUMERS: the oldest ones of the principals that have the most."""
    query = "SELECT coalesce(sum(consumers), 0) FROM consumer_counts WHERE project = ?"
    ((total,),) = connection.execute(query, (project,))
    excess = total - MAX_PROJECT_CONSUMERS
    if excess <= 0:
        return

    query = "SELECT principal, consumers FROM consumer_counts WHERE project = ? ORDER BY consumers DESC LIMIT ?"
    largest = [(-consumers, principal) for principal, consumers in connection.execute(query, (project, excess))]
    heapq.heapify(largest)
    dropped = Counter[str]()
    for _ in range(excess):
        negated_consumers, principal = largest[0]
        heapq.heapreplace(largest, (negated_consumers + 1, principal))
        dropped[principal] += 1

    for principal, count in dropped.items():
        rows = connection.execute(_DROP_OLDEST, (project, principal, count)).fetchall()
        connection.executemany(_MARK_OMISSION, rows)


def forget_old_pulls(connection: sqlite.Connection) -> None:
    """Delete up to MAX_FORGOTTEN_ROWS of the consumers, and of the images, whose last pull is too old to be listed."""
    for table, days in (("consumers", CONSUMER_DAYS), ("pulled_images", IMAGE_DAYS)):
        delete = f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} WHERE last_ms < ? LIMIT ?)"  # noqa: S608
        connection.execute(delete, (clock.cluster_ms() - days * DAY_MS, MAX_FORGOTTEN_ROWS))


def _days_since(daily_pulls: bytes, first_day: int) -> dict[int, int]:
    decoded = msgspec.msgpack.decode(daily_pulls, type=dict[int, int])
    return {day: pulls for day, pulls in decoded.items() if day >= first_day}


def _json(values: Collection[str]) -> str:
    return msgspec.json.encode(values).decode()
