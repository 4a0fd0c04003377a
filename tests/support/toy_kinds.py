"""Resource kinds and a cluster version that exist only in tests."""

from __future__ import annotations

from typing import Annotated

import pytest
from msgspec import Meta

from consensus import replica
from consensus.db import files
from consensus.db import upgrades as upgrades
from consensus.model.spec import ResourceSpec, since
from consensus.proposer import Proposer
from consensus.state import machine
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.version import MAX_CLUSTER_VERSION
from node.resources.kinds import ResourceKind, Secret

NEXT_VERSION = MAX_CLUSTER_VERSION + 1


class Toy(ResourceSpec, frozen=True):
    """A spec with a field that the next cluster version adds."""

    size: Annotated[int, Meta(ge=0)] = 0
    text: str = ""
    color: Annotated[str, since(NEXT_VERSION)] = ""


class Hook(ResourceSpec, frozen=True):
    """A spec with a secret that is sent to a URL."""

    url: str
    token: Secret = ""
    retries: int = 0


TOY = ResourceKind("Toy", Toy)
HOOK = ResourceKind("Hook", Hook)


async def raise_to_next_version(proposer: Proposer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this build support NEXT_VERSION, with an empty upgrade, and raise the cluster version to it."""
    monkeypatch.setitem(upgrades.UPGRADES, NEXT_VERSION, ())
    for module in (files, machine, replica):
        monkeypatch.setattr(module, "MAX_CLUSTER_VERSION", NEXT_VERSION)
    await proposer.propose(RaiseClusterVersion(NEXT_VERSION))
