"""The choice of the member that runs a schedule, and the check of its directory."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from consensus.model.members import Member, Membership
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND
from node.cluster.client import UnreachableMember
from node.config.schema import Config
from node.errors import StateUnconfirmed
from node.features.operations.backup import members
from node.features.operations.backup.kinds import BackupSchedule
from node.registry.checks import reader_of
from tests.support.backups import Registry
from tests.support.gateway.controllers import MEMBER_SETTINGS

NAMES = ("ap", "eu", "us")


def contexts(
    registry: Registry, *, writers: tuple[str, ...] = NAMES, up: tuple[str, ...] = NAMES, full: str = ""
) -> dict[str, Any]:
    """Return the contexts of the running members, which share one state. `us` leads."""
    membership = Membership("c" * 32, 1, tuple(Member(name, name, name, voter=True) for name in NAMES))
    registry.node.apply(WriteResources((ResourceWrite(MEMBERSHIP_KIND, "cluster", membership.encode()),)))

    async def call(name: str, peer_call: Any, request: object) -> object:
        return await peer_call.handler(running[name], request) if name in up else UnreachableMember(name, name, "down")

    running = {}
    for name in up:
        storage = {"backup_destinations": [str(registry.root / "backup")] if name in writers else []}
        sections = {"node": {"name": name, "region": name}, "storage": storage, "cluster": MEMBER_SETTINGS}
        running[name] = SimpleNamespace(
            config=msgspec.convert(sections, Config),
            read_local=reader_of(registry.node.views),
            read=AsyncMock(side_effect=StateUnconfirmed("full")) if name == full else reader_of(registry.node.views),
            cluster=SimpleNamespace(others=[other for other in NAMES if other != name], call=call),
            leading_term=1 if name == "us" else None,
        )
    return running


@pytest.mark.parametrize(
    ("fields", "cluster", "chosen"),
    [
        pytest.param({"region": "vault"}, {}, "eu", id="the only allowed region"),
        pytest.param({"region": "vault", "except_repositories": ("team/*",)}, {}, "ap", id="no restricted images"),
        pytest.param({"region": "us"}, {}, "us", id="the region of the destination"),
        pytest.param({"region": "vault"}, {"up": ("ap", "us")}, "ap", id="the best member is down"),
        pytest.param({}, {"writers": ("us",)}, "us", id="only one may write"),
        pytest.param({}, {"writers": ()}, "ap", id="one reports that none may write"),
    ],
)
async def test_exactly_one_member_is_chosen_whichever_leads(
    registry: Registry, fields: dict[str, Any], cluster: dict[str, Any], chosen: str
) -> None:
    registry.push("v1")
    registry.put_resource("ResidencyRule", repositories=["team/*"], denied_regions=["ap", "us"])
    spec = BackupSchedule(destination=str(registry.root / "backup"), **fields)
    running = contexts(registry, **cluster)
    assert [name for name, context in running.items() if await members.is_chosen(context, spec)] == [chosen]


async def test_member_whose_disk_has_stopped_its_log_is_passed_over(registry: Registry) -> None:
    spec = BackupSchedule(destination=str(registry.root / "backup"))
    running = contexts(registry, full="ap")
    assert [await members.is_chosen(running[name], spec) for name in ("eu", "us")] == [True, False]


async def test_destination_without_a_region_may_be_in_that_of_any_voter(registry: Registry) -> None:
    contexts(registry)
    scope = registry.node.views.read_blocking(lambda txn: BackupSchedule(destination="/backups").scope(txn, ["eu"]))
    assert scope.regions == NAMES


async def test_members_that_do_not_see_the_directory_are_named(registry: Registry) -> None:
    destination = str(registry.root / "backup")
    backup_id = (await registry.create()).manifest.id
    eu = contexts(registry, writers=("eu", "us"))["eu"]
    assert await members.members_without_backup(eu, destination, backup_id) == []

    (registry.root / "backup/backups" / backup_id).unlink()
    assert await members.members_without_backup(eu, destination, backup_id) == ["us"]
