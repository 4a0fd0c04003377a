"""The rows that requests leave in a member's file: how they count, their limits, and the file of 1.0.0rc2."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from consensus.state.commands.base import MAX_TIME_MS
from consensus.state.read.repository_names import NameTimes
from consensus.system import sqlite
from node.features.identity.pulls import file as pulls_file
from node.features.identity.pulls import queries
from node.features.lifecycle.usage import pull_buffer
from node.features.lifecycle.usage.pull_buffer import ImageFacts, PullBuffer
from node.registry.pulls import Pull
from tests.support.access import advance_wall_clock
from tests.support.gateway.pulls import pull_of, record_pulls

INDEX = "sha256:" + "1" * 64
PLATFORM = "sha256:" + "2" * 64
FACTS = {("team/app", PLATFORM): ImageFacts(indexes=[INDEX])}
REQUESTS = {
    "head": pull_of("team/app", INDEX, is_head=True),
    "tag": pull_of("team/app", INDEX),
    "index": pull_of("team/app", INDEX, tag=""),
    "platform": pull_of("team/app", PLATFORM, tag=""),
    "other": pull_of("team/app", PLATFORM, tag="", address="192.0.2.2"),
    "push": pull_of("team/app", INDEX, is_head=True, is_use=False),
}


@pytest.fixture
def file() -> Iterator[sqlite.Connection]:
    with closing(sqlite.connect(None)) as connection:
        pulls_file.prepare_file(connection)
        yield connection


def write(file: sqlite.Connection, *pulls: Pull) -> int:
    """Write one buffer, and return the pulls that it adds to the projects."""
    buffer = PullBuffer()
    for pull in pulls:
        buffer.add(pull)
    return sum(count.amount for count in buffer.write(file, FACTS) if not count.subject)


def consumers(file: sqlite.Connection, repository: str = "team/app", limit: int = 100) -> list[queries.ConsumerRow]:
    return queries.read_consumers(file, NameTimes(repository, 0, MAX_TIME_MS), [INDEX], [PLATFORM], limit)


def is_cut(file: sqlite.Connection, repository: str) -> bool:
    return queries.has_omitted_consumers(file, NameTimes(repository, 1, MAX_TIME_MS), [INDEX])


@pytest.mark.parametrize("is_one_buffer", [True, False])
@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        ("head", 1),
        ("head index platform", 1),
        ("head tag platform", 1),
        ("head index platform head head", 3),
        ("head head index index platform platform", 2),
        ("tag platform tag platform", 2),
        ("tag head head", 3),
        ("platform platform", 2),
        ("tag other", 2),
        ("push", 0),
    ],
)
def test_requests_add_up_to_pulls(file: sqlite.Connection, requests: str, expected: int, is_one_buffer: bool) -> None:
    pulls = [REQUESTS[name] for name in requests.split()]
    buffers = [pulls] if is_one_buffer else [[pull] for pull in pulls]
    assert sum(write(file, *buffer) for buffer in buffers) == expected
    assert sum(row.pulls for row in consumers(file)) == expected
    assert file.execute("SELECT count(*) FROM pulls").fetchone()[0] == len({pull.digest for pull in pulls})


def test_a_request_after_a_long_pause_is_a_new_pull(file: sqlite.Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    write(file, REQUESTS["head"])
    advance_wall_clock(monkeypatch, 61)
    assert write(file, REQUESTS["platform"]) == 1
    assert write(file, REQUESTS["index"]) == 1


@pytest.mark.parametrize("limit", ["MAX_BUFFERED_CLIENTS", "MAX_PROJECT_CONSUMERS"])
def test_random_clients_displace_only_their_own_principal(
    file: sqlite.Connection, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(pull_buffer if limit == "MAX_BUFFERED_CLIENTS" else queries, limit, 5)
    write(file, pull_of("team/app", INDEX, "robot:early"), pull_of("shop/app", INDEX, "anonymous"))
    flood = [pull_of("team/app", INDEX, "anonymous", client=b"%d" % number) for number in range(50)]
    late = [pull_of("team/app", INDEX, "robot:late"), pull_of("team/web", INDEX, "anonymous")]
    assert write(file, *flood, *late) == 52

    assert len(consumers(file)) <= 8
    assert {row.principal for row in consumers(file, limit=3)} == {"anonymous", "robot:early", "robot:late"}
    assert len(consumers(file, "shop/app")) == 1
    assert (is_cut(file, "team/app"), is_cut(file, "shop/app")) == (True, False)
    assert queries.was_pulled_since(file, "team/web", INDEX, 0)
    assert file.execute("SELECT count(*) FROM pulls").fetchone()[0] == 3


def test_old_consumers_and_images_are_forgotten(file: sqlite.Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    write(file, REQUESTS["tag"])
    for days, expected in ((29, (1, 1, 1)), (2, (0, 0, 1)), (60, (0, 0, 0))):
        advance_wall_clock(monkeypatch, days * 86_400)
        queries.forget_old_pulls(file)
        tables = ("consumers", "consumer_counts", "pulled_images")
        assert tuple(len(file.execute(f"SELECT * FROM {table}").fetchall()) for table in tables) == expected


async def test_pull_times_survive_an_upgrade(tmp_path: Path) -> None:
    old_path = tmp_path / pulls_file.RC2_PULLS_FILE
    with closing(sqlite.connect(old_path)) as old_file:
        sqlite.run_script(
            old_file,
            "PRAGMA journal_mode = WAL; CREATE TABLE pulls (repository TEXT, digest TEXT, time_ms INTEGER,"
            " first_ms INTEGER, PRIMARY KEY (repository, digest)) WITHOUT ROWID;"
            f" INSERT INTO pulls VALUES ('before', '{INDEX}', 2, 1)",
        )

    starts = [pulls_file.with_file(tmp_path, queries.known_since_ms) for _ in range(3)]
    known_since_ms = min(await asyncio.gather(*starts))
    record_pulls(tmp_path, pull_of("after", INDEX))

    with closing(sqlite.connect(tmp_path / pulls_file.USAGE_FILE)) as new_file:
        before, after = new_file.execute("SELECT repository, time_ms, first_ms FROM pulls ORDER BY time_ms")
    assert (before, after[0]) == (("before", 2, 1), "after")
    assert after[1] - 300_000 < known_since_ms <= after[1]
