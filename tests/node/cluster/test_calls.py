"""Tests for the declarations of the calls between members, and for sending them."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from node.cluster import calls
from node.cluster.calls import MEMBER_CALLS, MemberContext, PeerCall, peer_call
from node.cluster.client import ClusterClient, UnreachableMember
from node.cluster.keeping import keep
from node.cluster.this_member import ThisMember
from node.gateway.rc3_members import upload_mirrors
from node.schemas.base import NoArguments
from node.schemas.replication import MemberLeases
from replication.peers.directory import PeerUnreachable
from replication.peers.messages import PeerRequest, PeerResponse
from replication.placement.planner import ClusterMember

ALL_CALLS: tuple[PeerCall[Any, Any, Any], ...] = (*MEMBER_CALLS, keep, upload_mirrors)


class FakePeers:
    """Member "us" runs a newer release, and member "ap" is down."""

    def __init__(self) -> None:
        self.failed = asyncio.Event()

    async def request(self, member: str, request: PeerRequest) -> PeerResponse:
        if member == "ap":
            self.failed.set()
            raise PeerUnreachable("ap: connection refused")
        reply = {"member": member, "region": "america", "state": "ok", "added_later": [1]}
        return PeerResponse(200, [], json.dumps(reply).encode())


def cluster_client(peers: FakePeers, *listed: ClusterMember) -> ClusterClient:
    this_member = cast(ThisMember, SimpleNamespace(member="eu", region="europe", read_blocking=lambda _: listed))
    return ClusterClient(this_member, ["us", "ap"], peers)


def test_declaration_takes_types_from_annotations() -> None:
    declared = (calls.leases.path, calls.leases.request_type, calls.leases.reply_type)
    assert declared == ("/meridian/peer/v1/leases", NoArguments, MemberLeases)


def test_paths_are_unique() -> None:
    assert len({call.path for call in ALL_CALLS}) == len(ALL_CALLS)


@pytest.mark.parametrize("call", ALL_CALLS, ids=lambda call: call.handler.__name__)
def test_no_part_of_a_reply_rejects_unknown_fields(call: PeerCall[Any, Any, Any]) -> None:
    assert '"additionalProperties": false' not in json.dumps(msgspec.json.schema(call.reply_type))


async def test_other_members_reply_or_are_reported_as_unreachable() -> None:
    assert await cluster_client(FakePeers()).call_others(calls.leases, NoArguments()) == [
        UnreachableMember("ap", "", "connection refused"),
        MemberLeases(member="us", region="america", state="ok"),
    ]


async def test_local_reply_comes_first_and_the_state_supplies_the_region_of_an_unreachable_member() -> None:
    peers = FakePeers()

    @peer_call("example")
    async def example(context: MemberContext, request: NoArguments) -> MemberLeases:
        await peers.failed.wait()
        return MemberLeases(member=context.this_member.member, region=context.this_member.region, state="ok")

    results = await cluster_client(peers, ClusterMember("ap", "asia", "")).call_all(example, NoArguments())
    assert [(each.member, each.region) for each in results] == [("eu", "europe"), ("ap", "asia"), ("us", "america")]
