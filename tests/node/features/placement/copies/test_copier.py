"""The copier counts the blobs that it could not copy in time."""

from __future__ import annotations

import asyncio
import math
from contextlib import aclosing
from unittest.mock import AsyncMock

import pytest
from prometheus_client import REGISTRY

from consensus.model.names import Digest
from consensus.model.policy import DurabilityRule, ReplicationPolicy
from consensus.state.commands.blobs import RecordCopies
from node.cluster.copy_records import CopyRecorder
from node.features.placement.copies import copier
from replication.copies.messages import KeepResponse
from replication.placement.planner import Blob, ClusterMember, Layout
from tests.support.waiting import until


async def test_only_a_blob_that_needs_a_copy_counts_as_timed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "GIVE_UP_SECONDS", -1.0)
    digest, stores = Digest.parse("sha256:" + "0" * 64), frozenset({"a"})
    blobs = [Blob(1, digest, 1, stores, ("team/app",)), Blob(2, digest, 1, stores, ("scratch/app",))]
    members = (ClusterMember("eu-1", "eu", "a"), ClusterMember("us-1", "us", "b"))
    before = REGISTRY.get_sample_value("meridian_copy_timeouts_total") or 0
    subject = copier.Copier(AsyncMock(read_local=AsyncMock(return_value=(1, blobs, set()))), CopyRecorder(AsyncMock()))
    subject.add([1, 2])
    policy = ReplicationPolicy(durability=(DurabilityRule(repositories=("scratch/**",), copies=1),))
    await subject.step(Layout(members, policy=policy))
    assert REGISTRY.get_sample_value("meridian_copy_timeouts_total") == before + 1


def test_flood_of_one_project_neither_displaces_nor_delays_the_copy_of_another() -> None:
    subject = copier.Copier(AsyncMock(), CopyRecorder(AsyncMock()))
    subject.add_changed(dict.fromkeys(range(1000), "flood"), max_pending=1000)
    subject.add_changed({5000: "quiet"}, max_pending=1000)
    assert (len(subject.pending), subject.has_skipped, subject.older_blobs) == (1000, True, 0)
    assert 5000 in subject._take_due(math.inf)


async def test_backlog_takes_one_round_of_requests_and_few_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier, "REQUEUE_SECONDS", math.inf)
    monkeypatch.setattr(copier, "MAX_POLL_SECONDS", 0.0)
    source, target = ClusterMember("eu-1", "eu", "a" * 32), ClusterMember("us-1", "us", "b" * 32)
    blobs = [
        Blob(number, Digest.parse(f"sha256:{number:064x}"), 1, frozenset({source.store}), (f"team/app-{number % 3}",))
        for number in range(1485)
    ]
    requests: list[copier.KeepRequest] = []
    records: list[RecordCopies] = []
    all_requested = asyncio.Event()

    async def keep(cluster: object, member: object, request: copier.KeepRequest) -> KeepResponse:
        requests.append(request)
        if sum(len(sent.blobs) for sent in requests) == len(blobs):
            all_requested.set()
        await all_requested.wait()  # No request waits for the reply to another.
        stored = () if request.priority == "background" else tuple(digest for digest, _ in request.blobs)
        return KeepResponse(target.name, target.region, target.store, stored)

    async def propose(command: RecordCopies) -> None:
        records.append(command)
        await asyncio.Event().wait()  # Neither a step nor another record waits for the log.

    context = AsyncMock(read_local=AsyncMock(return_value=(1, blobs, set())))
    monkeypatch.setattr(copier, "request_copies", keep)
    recorder = CopyRecorder(AsyncMock(propose=propose))
    subject = copier.Copier(context, recorder)
    subject.add(range(len(blobs)))
    async with asyncio.timeout(20), aclosing(recorder):
        for _ in range(3):  # The blobs are queued, then confirmed, and then left alone while they are recorded.
            await subject.step(Layout((source, target)))
        await until(lambda: sum(len(record.copies) for record in records) == len(blobs))
    assert [request.priority for request in requests] == ["background"] * 6 + ["none"] * 6
    assert len(records) == 6
