"""The report of transfers on one node: its sums, "never pulled", and who sees which names."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from consensus.model.names import Digest, StoreId
from consensus.state.apply import usage as handlers
from consensus.state.commands.usage import DAY_MS, UsageCount, UsageKind
from consensus.system import clock
from node.cluster.traffic import LinkTraffic
from node.features.identity.pulls import file as pulls_file
from node.features.lifecycle.usage import sending
from node.features.lifecycle.usage.traffic import TrafficBuffer
from node.features.lifecycle.usage.usage_file import UsageFile
from node.replicator import incoming
from node.replicator.incoming import IncomingRecorder
from replication.fetch.outcomes import BytesBySource, TransferRecord
from replication.fetch.sources import BlobRequest
from replication.peers.messages import TransferCause, TransferReason
from tests.support.access import secured_node
from tests.support.console.client import Browser
from tests.support.content import typed_digest
from tests.support.lifecycle.retention import Repo
from tests.support.management import Json, ManagedNode, managed_node

US = StoreId("1" * 32)
NEIGHBOR = StoreId("2" * 32)
REGIONS = {US: "us", NEIGHBOR: "eu"}
LAYER = typed_digest(b"layer")
EVERYWHERE = TransferReason(TransferCause.RULE, "team/app", "everywhere")
SECOND_COPY = TransferReason(TransferCause.SECOND_COPY, "team/app")
PULL = TransferReason(TransferCause.PULL, "team/app")


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pulls_file, "FLUSH_SECONDS", 0.005)
    monkeypatch.setattr(sending, "FLUSH_INTERVAL_MS", 0)
    monkeypatch.setattr(sending, "FLUSH_TIMEOUT_SECONDS", 60)


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(tmp_path) as running:
        yield running


def add_counts(api: ManagedNode, *counts: UsageCount) -> None:
    with closing(UsageFile(api.node.directory)) as file:
        file.add(counts)


def send(api: ManagedNode, reason: TransferReason, size_bytes: int) -> None:
    """Count bytes as their source in us does."""
    buffer = TrafficBuffer()
    buffer.add(LinkTraffic("us", "eu", reason), size_bytes)
    today = clock.cluster_ms() // DAY_MS
    add_counts(api, *api.node.state_reader.read_blocking(lambda txn: list(buffer.counts(txn, today))))


async def transfer(
    api: ManagedNode,
    reason: TransferReason,
    moved: BytesBySource | int,
    digest: Digest = LAYER,
    *,
    seconds: float = 0.0,
    was_requested: bool = False,
) -> None:
    """Count a transfer at both of its ends. Each call has a new recorder, as after a restart."""
    by_source = BytesBySource(Counter({US: moved})) if isinstance(moved, int) else moved
    send(api, reason, by_source.received[US])
    recorder = IncomingRecorder(api.node.directory, "eu", REGIONS.get)
    request = BlobRequest(digest, 0, (), reason=reason)
    recorder.record_transfer(TransferRecord("stored", seconds, 0, {}, None, request, by_source, was_requested))
    await recorder.close()


async def pull(api: ManagedNode, digest: Digest = LAYER) -> None:
    recorder = IncomingRecorder(api.node.directory, "eu", REGIONS.get)
    recorder.record_reads([digest])
    await recorder.close()


def figures(rows: list[Json], name: str = "cause") -> list[tuple[str, int, int | None, int]]:
    return [(row[name], row["moved_bytes"], row["never_pulled_bytes"], row["saved_bytes"]) for row in rows]


async def causes(api: ManagedNode) -> list[tuple[str, int, int | None, int]]:
    return figures((await api.get("/usage/team/transfers"))["causes"])


async def test_bytes_are_never_pulled_until_a_client_pulls_their_blob(api: ManagedNode) -> None:
    await transfer(api, EVERYWHERE, 30)  # This attempt has failed, and the next one continues it.
    await transfer(api, EVERYWHERE, 70)
    await transfer(api, EVERYWHERE, 5, typed_digest(b"other"))
    await transfer(api, SECOND_COPY, 1000, typed_digest(b"copy"))
    assert await causes(api) == [("rule", 105, 105, 0), ("second_copy", 1000, None, 0)]

    for _ in range(2):
        await pull(api)
        assert await causes(api) == [("rule", 105, 5, 0), ("second_copy", 1000, None, 0)]


@pytest.mark.parametrize(("seconds", "never_pulled_bytes"), [(600, 0), (0, 100)])
async def test_a_pull_counts_during_a_transfer_but_not_before_it(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, seconds: int, never_pulled_bytes: int
) -> None:
    with monkeypatch.context() as patch:
        earlier_ms = clock.cluster_ms() - 1000
        patch.setattr(clock, "cluster_ms", lambda: earlier_ms)
        await pull(api)
    await transfer(api, EVERYWHERE, 100, seconds=seconds)
    assert await causes(api) == [("rule", 100, never_pulled_bytes, 0)]


async def test_only_the_layers_that_a_pull_fetched_ahead_can_be_never_pulled(api: ManagedNode) -> None:
    await transfer(api, PULL, 100, was_requested=True)
    await transfer(api, PULL, 20, typed_digest(b"cached by the client"))
    assert await causes(api) == [("pull", 120, 20, 0)]


async def test_the_list_of_chunks_is_moved_and_reduces_the_saving(api: ManagedNode) -> None:
    moved = BytesBySource(Counter({US: 100, NEIGHBOR: 7}))
    moved.count_reuse(US, reused_bytes=900, chunk_list_bytes=10)
    moved.count_reuse(NEIGHBOR, reused_bytes=50, chunk_list_bytes=1)
    await transfer(api, EVERYWHERE, moved)
    assert await causes(api) == [("rule", 110, 110, 890)]
    assert (await api.get("/usage/team"))["total"]["moved"] == [
        {"source": "us", "destination": "eu", "size_bytes": 110}
    ]


async def test_the_oldest_transfers_stay_never_pulled(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incoming, "MAX_TRANSFERS", 1)
    newer = typed_digest(b"newer")
    await transfer(api, EVERYWHERE, 100)
    await causes(api)
    await transfer(api, EVERYWHERE, 5, newer)
    await pull(api)
    await pull(api, newer)
    assert await causes(api) == [("rule", 105, 100, 0)]


async def test_totals_stay_whole_beyond_the_limits(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_DAILY_NAMES", 3)
    for number in range(1, 6):
        send(api, TransferReason(TransferCause.REPAIR, f"team/app{number}"), number)
    add_counts(api, UsageCount(clock.cluster_ms() // DAY_MS - 1, UsageKind.MOVED_BYTES, "team", "ap", "eu", 100))

    report = await api.get("/usage/team/transfers", limit=1)
    assert report["moved_bytes"] == 115
    assert figures(report["causes"]) == [("unknown", 100, None, 0), ("repair", 15, None, 0)]
    assert [(row["repository"], row["cause"], row["moved_bytes"]) for row in report["repositories"]] == [
        ("team/app3", "repair", 3),
        ("", "unknown", 100),
        ("", "repair", 12),
    ]


async def test_names_of_rules_and_repositories_need_their_permissions(tmp_path: Path) -> None:
    async with secured_node(tmp_path) as node:
        for repository in ("team/app", "team/secret", "team", "other/app"):
            await Repo(node.admin, repository).image("v1")
            send(node.admin, TransferReason(TransferCause.RULE, repository, "everywhere"), 1)
        maintainer = await node.robot("maintainer", "maintainer", "team/**")
        reader = await node.robot("reader", "reader", "team/**")
        guest = await node.robot("guest", "reader", "team/app")

        async def names(sender: Any, **fields: str) -> set[tuple[str, str]]:
            report = (await node.call(sender, "GET", "/usage/team/transfers", **fields)).json()
            return {(row["repository"], row["rule"]) for row in report["repositories"] + report["causes"]}

        assert await names(maintainer) == {(name, "everywhere") for name in ("team/app", "team/secret", "")}
        assert await names(reader) == {("team/app", ""), ("team/secret", ""), ("", "")}
        assert await names(guest, repository="team/app") == {("team/app", ""), ("", "")}
        assert (await node.call(guest, "GET", "/usage/team/transfers")).status_code == 403
        assert (await node.call(maintainer, "GET", "/usage/other/transfers")).status_code == 403


async def test_console_shows_the_causes(api: ManagedNode) -> None:
    await transfer(api, EVERYWHERE, 100)
    await transfer(api, SECOND_COPY, 1000)
    await causes(api)
    page = (await Browser(api, "http://localhost").get("/ui/activity/usage/team")).text
    assert page.index("rule everywhere") < page.index("second copy (for durability)")
    assert "100 B was sent for pulls that have not come" in page


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        (EVERYWHERE.headers, EVERYWHERE),
        ([("meridian-reason", '["later cause"]')], TransferReason()),
        ([("meridian-reason", "\xff")], TransferReason()),
    ],
)
def test_reason_in_the_headers(headers: list[tuple[str, str]], expected: TransferReason) -> None:
    assert TransferReason.from_headers({name.encode(): text.encode("latin-1") for name, text in headers}) == expected
