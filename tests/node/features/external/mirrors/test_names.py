"""A mirror can replace a prefix, never gives two repositories one name, and explains names that its target refuses.

Docker Hub's names have exactly two parts (github.com/docker/hub-feedback/issues/1404). Artifact Registry's have at
least three, as its error "Missing image name" states.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from consensus.model.names import RepositoryName, Tag
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.errors import InvalidRequest
from node.features.external.mirrors.kinds import MIRROR, Mirror, _may_collide
from node.features.external.mirrors.names import name_problem
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag
from node.features.external.mirrors.transfer import MirrorTarget
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument
from tests.support.gateway.controllers import controller_context
from tests.support.management import document, managed_node, problems
from tests.support.security.images import image_of
from tests.support.security.node import ScanningNode

HUB = "https://docker.io"


def fields(repositories: str, strip_prefix: str = "", prefix: str = "", url: str = HUB) -> dict[str, Any]:
    names = {"strip_prefix": strip_prefix} if strip_prefix else {}
    return {"url": url, "repositories": repositories.split(), "prefix": prefix} | names


def mirror(*arguments: str) -> Mirror:
    return msgspec.convert(fields(*arguments), Mirror)


@pytest.mark.parametrize(
    ("name", "strip_prefix", "prefix", "expected"),
    [
        ("team/app", "team", "acme", "acme/app"),
        ("team/team/app", "team", "", "team/app"),
        ("team/web/app", "team/web/app", "acme/web-app", "acme/web-app"),
        ("team/app", "", "team", "team/team/app"),
    ],
)
def test_prefix_is_replaced(name: str, strip_prefix: str, prefix: str, expected: str) -> None:
    spec = mirror(name, strip_prefix, prefix)
    assert (spec.target_name(name), spec.source_name(expected)) == (expected, name)


@pytest.mark.parametrize("repositories", ["**", "team/** app", "team*/app", "team-b/app", "team"])
def test_each_repository_must_be_below_the_stripped_prefix(repositories: str) -> None:
    with pytest.raises(msgspec.ValidationError, match=r"must start with team/|leaves nothing"):
        mirror(repositories, "team")


def test_strip_prefix_needs_its_cluster_version() -> None:
    written = msgspec.convert(document("Mirror", "hub", fields("team/*", "team", "acme")), ResourceDocument)
    with pytest.raises(InvalidRequest, match="strip_prefix"):
        validate(written, {"Mirror": MIRROR}, OUTSIDE_SERVICES_VERSION - 1)


@pytest.mark.parametrize(
    ("other", "collides"),
    [
        (("shop/*", "shop", "acme"), True),
        (("shop/app", "shop", "acme", "https://registry-1.docker.io/"), True),
        (("acme/**",), True),
        (("**/app",), True),
        (("app", "", "acme"), True),
        (("shop/web", "shop", "acme"), False),
        (("shop/web-*", "shop", "acme"), False),
        (("shop/**", "shop", "acme/apps"), False),
        (("shop/*", "shop", "acme-shop"), False),
        (("shop/*", "shop", "acme", "https://ghcr.io"), False),
        (("team/**", "team", "acme"), False),
        (("team/app", "team/app", "acme/app"), False),
    ],
)
def test_two_mirrors_collide_if_different_repositories_can_get_one_name(other: tuple[str, ...], collides: bool) -> None:
    first = mirror("team/a*", "team", "acme")
    assert (_may_collide(first, mirror(*other)), _may_collide(mirror(*other), first)) == (collides, collides)


@pytest.mark.parametrize(
    ("host", "accepted", "refused"),
    [
        ("docker.io", ["acme/app", "acme/**", "**", "acme/**/app"], ["app", "acme/team/app", "acme/team/**"]),
        ("ghcr.io", ["acme/team/app"], ["app", "*"]),
        ("public.ecr.aws", ["alias/app"], ["app"]),
        ("europe-west1-docker.pkg.dev", ["project/images/app", "project/**"], ["project/app"]),
        ("registry.example.com", ["app", "a" * 255], ["a" * 256]),
    ],
)
def test_names_that_a_target_cannot_take(host: str, accepted: list[str], refused: list[str]) -> None:
    assert [name for name in accepted + refused if name_problem(host, name)] == refused


async def test_only_a_new_collision_is_rejected(data_dir: Path) -> None:
    async with managed_node(data_dir) as api:
        await api.services.proposer.propose(RaiseClusterVersion(OUTSIDE_SERVICES_VERSION))
        old = {"all": fields("**"), "copies": fields("**", "", "copies")}
        writes = (ResourceWrite("Mirror", name, msgspec.json.encode(spec)) for name, spec in old.items())
        await api.services.proposer.propose(WriteResources(tuple(writes)))
        await api.apply(document("Mirror", "all", old["all"] | {"paused": True}))

        response = await api.try_apply(document("Mirror", "team", fields("team/*", "team", "acme")))
        (message,) = problems(response).values()
        assert "Mirror/all and Mirror/team could copy different repositories" in message


async def test_name_with_three_parts_is_reported_and_never_sent_to_docker_hub(data_dir: Path) -> None:
    reason = "its name in the target would be acme/team/app, and docker.io requires the form NAMESPACE/NAME"
    async with managed_node(data_dir) as api:
        result = await api.apply(document("Mirror", "hub", fields("team/app", "", "acme")))
        assert f"Mirror/hub will skip team/app, because {reason}" in result["warnings"][0]

        await ScanningNode(api).push("team/app", image_of(b"app"), "v1")
        session = Mock(spec=[])  # Any request fails.
        target = MirrorTarget(controller_context(api, "mirrors"), mirror("**", "", "acme"), session)
        with pytest.raises(ImageSkipped, match=reason):
            await target.reconcile(MirroredTag(RepositoryName("team/app"), Tag("v1")))
