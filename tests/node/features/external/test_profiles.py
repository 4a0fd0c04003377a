"""The cache, the import and mirrors work with every imitated registry with which crane or skopeo works."""

from __future__ import annotations

import base64
import json
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import httpx
import msgspec
import pytest

from chaos.harness.images import digest_of
from consensus.model.names import RepositoryName, Tag
from node.features.external.client import copy
from node.features.external.client.copy import CopyError
from node.features.external.client.session import RegistrySession
from node.features.external.mirrors.kinds import Mirror
from node.features.external.mirrors.plan import ImageSkipped, MirroredTag
from node.features.external.mirrors.transfer import MAX_ATTACHMENT_ERRORS, MirrorTarget
from node.features.security.inspection.model import Evidence
from node.outbound import Outbound
from node.registry.headers import MIRROR_HEADER
from tests.clients.workspace import find_program
from tests.support.content import MIB, noise
from tests.support.distribution.imitation import Imitation, Repository, imitation
from tests.support.distribution.profiles import PROFILES, Profile
from tests.support.distribution.servers import PASSWORD, USERNAME
from tests.support.gateway.controllers import controller_context
from tests.support.management import ManagedNode, document, managed_node
from tests.support.security.images import Pushable, image_of, index_of, referrer, tag_attachment
from tests.support.security.node import ScanningNode
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

LOGIN = {"username": USERNAME, "password": PASSWORD}
SHARED = noise(MIB + 1)  # A blob of this size is streamed.
AMD64 = image_of(SHARED, b"amd64")
ARM64 = image_of(b"arm64")
INDEX = index_of(AMD64, ARM64)
WEB = image_of(SHARED, b"web")
SBOM = referrer(INDEX, Evidence("application/spdx+json", {}, b"sbom"))
SIGNATURE = tag_attachment(INDEX, Evidence("application/vnd.dsse.envelope.v1+json", {}, b"signature"))
CONTENT = [("team/app", INDEX, "v1"), ("team/app", SBOM, ""), ("team/app", SIGNATURE, ""), ("team/web", WEB, "v1")]
APP_V1 = MirroredTag(RepositoryName("team/app"), Tag("v1"))

# skopeo ignores the challenge of another origin, and the scope that a challenge names.
CRANE_ONLY = ("gar", "minimal")

every_profile = pytest.mark.parametrize("name", PROFILES)


class Start(Protocol):
    def __call__(self, profile: Profile, *, is_empty: bool = False) -> Imitation: ...


@pytest.fixture
def start() -> Iterator[Start]:
    """A function that starts a registry with CONTENT."""
    with ExitStack() as stack:

        def start_registry(profile: Profile, *, is_empty: bool = False) -> Imitation:
            registry = stack.enter_context(imitation(profile))
            for repository, item, tag in () if is_empty else CONTENT:
                registry.add(repository, item, tag)
            return registry

        yield start_registry


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[ManagedNode]:
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.0/8"]}) as running:
        yield running


async def add_upstream(node: ManagedNode, registry: Imitation, **fields: Any) -> None:
    await node.apply(document("Upstream", "up", {"url": registry.url, "prefix": "up"} | LOGIN | fields))


async def get(node: ManagedNode, path: str, **headers: str) -> httpx.Response:
    return await node.node.client.get(f"/v2/{path}", headers=headers)


async def is_stored(node: ManagedNode, repository: str, reference: str) -> bool:
    response = await get(node, f"{repository}/manifests/{reference}", **{"cache-control": "only-if-cached"})
    return response.is_success


async def pull(node: ManagedNode, repository: str, reference: str, expected: Pushable) -> None:
    response = await get(node, f"{repository}/manifests/{reference}")
    assert response.content == expected.manifest
    for blob in expected.blobs:
        response = await get(node, f"{repository}/blobs/{digest_of(blob)}")
        assert digest_of(response.content) == digest_of(blob), response.text[:300]
    await until(lambda: is_stored(node, repository, expected.digest))


async def run_import(terminal: Terminal, registry: Imitation, options: str = "", code: int = 0) -> Any:
    await terminal.log_in(await terminal.node.robot("importer", "writer"))
    command = f"image import {registry.url} --source-username {USERNAME} {options}"
    return await terminal.json(command, code=code, MERIDIAN_SOURCE_PASSWORD=PASSWORD)


@pytest.fixture
async def mirror(node: ManagedNode) -> AsyncIterator[Any]:
    """A function that returns the target of a mirror of a node that has CONTENT."""
    for repository, item, tag in CONTENT:
        await ScanningNode(node).push(repository, item, tag)

    async with Outbound(node.services.config).streaming_client() as http:

        def target_for(registry: Imitation) -> MirrorTarget:
            spec = msgspec.convert({"url": registry.url, "repositories": ["**"], "delete_tags": True} | LOGIN, Mirror)
            return MirrorTarget(controller_context(node, "mirrors"), spec, RegistrySession(http, spec))

        yield target_for


@every_profile
def test_crane_or_skopeo_pulls_and_pushes(start: Start, tmp_path: Path, name: str) -> None:
    crane = find_program("crane")
    skopeo = find_program("skopeo")
    source = start(PROFILES[name])
    login = {"auth": base64.b64encode(f"{USERNAME}:{PASSWORD}".encode()).decode()}
    commands = {
        "crane": [crane, "copy", "--insecure", "{}", "{}"],
        "skopeo": [skopeo, "--insecure-policy", "copy", "--preserve-digests", "--src-tls-verify=false"],
    }
    commands["skopeo"] += ["--dest-tls-verify=false", f"--authfile={tmp_path}/config.json", *["docker://{}"] * 2]

    errors = {}
    for client, template in commands.items():
        target = start(PROFILES[name], is_empty=True)
        (tmp_path / "config.json").write_text(json.dumps({"auths": {source.address: login, target.address: login}}))
        command = " ".join(template).format(f"{source.address}/team/web:v1", f"{target.address}/team/web:v1")
        variables = os.environ | {"DOCKER_CONFIG": str(tmp_path)}
        result = subprocess.run(command.split(), env=variables, capture_output=True, timeout=60, check=False)
        if target.repositories["team/web"].tags != {"v1": WEB.digest}:
            errors[client] = result.stderr.decode()
    assert errors.keys() <= ({"skopeo"} if name in CRANE_ONLY else set()), errors


@every_profile
async def test_cache_pulls_and_follows_a_tag(node: ManagedNode, start: Start, name: str) -> None:
    registry = start(PROFILES[name])
    await add_upstream(node, registry, tag_ttl="0s")
    await pull(node, "up/team/app", "v1", INDEX)
    await pull(node, "up/team/app", AMD64.digest, AMD64)
    await pull(node, "up/team/web", "v1", WEB)
    assert await is_stored(node, "up/team/app", SIGNATURE.tag)
    assert await is_stored(node, "up/team/app", SBOM.digest) == (not registry.profile.reads_tag_as_digest)

    registry.add("team/web", ARM64, "v1")
    await until(lambda: serves(node, "up/team/web", ARM64))
    assert not registry.leaked


async def serves(node: ManagedNode, repository: str, item: Pushable) -> bool:
    return (await get(node, f"{repository}/manifests/v1")).content == item.manifest


@every_profile
async def test_import_copies_images_and_attachments(terminal: Terminal, start: Start, name: str) -> None:
    registry = start(PROFILES[name])
    refusals = registry.profile.refusals
    options = "--repository team/app --repository team/web" if "GET _catalog" in refusals else ""
    options += " --tag v1" if "GET tags" in refusals else ""
    is_unconfirmed = refusals.get("GET referrers") in (200, 403)
    report = await run_import(terminal, registry, options, code=3 if is_unconfirmed else 0)

    node = terminal.node.admin
    for repository, reference, item in (("app", "v1", INDEX), ("app", ARM64.digest, ARM64), ("web", "v1", WEB)):
        await pull(node, f"team/{repository}", reference, item)
    assert await is_stored(node, "team/app", SIGNATURE.tag)
    assert await is_stored(node, "team/app", SBOM.digest) == (not registry.profile.reads_tag_as_digest)
    assert bool(report["unconfirmed_lists"]) == is_unconfirmed
    assert not registry.leaked


@every_profile
async def test_mirror_copies_and_deletes_tags(node: ManagedNode, mirror: Any, start: Start, name: str) -> None:
    registry = start(PROFILES[name], is_empty=True)
    target = mirror(registry)
    copied = registry.repositories["team/app"]
    if name in ("quay", "gitlab"):  # One refuses the SBOM, and the other cannot list it.
        with pytest.raises(ImageSkipped, match=f"without its attachment {SBOM.digest}, because the target"):
            await target.reconcile(APP_V1)
    else:
        await target.reconcile(APP_V1)
        assert SBOM.digest in copied.manifests
        assert (INDEX.digest.replace(":", "-") in copied.tags) == (not registry.profile.has_referrers)
    assert (copied.tags["v1"], copied.tags[SIGNATURE.tag]) == (INDEX.digest, SIGNATURE.digest)
    assert copied.blobs[digest_of(SHARED)] == SHARED

    (await node.node.client.delete("/v2/team/app/manifests/v1")).raise_for_status()
    if "DELETE manifests" in registry.profile.refusals:
        with pytest.raises(ImageSkipped, match="does not support deleting tags"):
            await target.reconcile(APP_V1)
    else:
        await target.reconcile(APP_V1)
        assert "v1" not in copied.tags
    assert not registry.leaked


@pytest.mark.parametrize("name", ["ecr", "artifactory", "minimal", "harbor"])
async def test_refused_mount_becomes_an_upload(mirror: Any, start: Start, name: str) -> None:
    source = start(Profile())
    registry = start(PROFILES[name], is_empty=True)
    copier = copy.ImageCopier(mirror(source), mirror(registry))
    for repository in (RepositoryName("team/app"), RepositoryName("team/web")):
        await copier.copy(repository, Tag("v1"), repository, [Tag("v1")])
    assert registry.repositories["team/web"].blobs[digest_of(SHARED)] == SHARED
    assert bool(copier.totals.mounted_blobs) == (name == "harbor")


@pytest.mark.parametrize("status", [401, 403, 404, 405, 500, 503])
async def test_cache_shares_a_layer_without_head_only_if_the_upstream_serves_it(
    node: ManagedNode, start: Start, status: int
) -> None:
    registry = start(replace(PROFILES["ecr-public"], refusals={"HEAD blobs": status}))
    registry.add("secret", WEB, "v1")
    registry.forbidden.add("secret")
    await add_upstream(node, registry)
    await pull(node, "up/team/web", "v1", WEB)

    for repository, expected in (("team/app", 200), ("secret", 403), ("absent", 404)):
        assert (await get(node, f"up/{repository}/blobs/{digest_of(SHARED)}")).status_code == expected


async def test_cache_ignores_a_referrers_tag_that_is_its_subject(node: ManagedNode, start: Start) -> None:
    await add_upstream(node, start(PROFILES["gitlab"]))
    await pull(node, "up/team/app", "v1", INDEX)
    await pull(node, "up/team/app", AMD64.digest, AMD64)
    assert {tag["name"] for tag in await node.items("/repositories/up/team/app/tags")} == {"v1", SIGNATURE.tag}
    assert not await is_stored(node, "up/team/app", ARM64.digest)


async def test_cache_finds_official_images_of_docker_hub_by_their_short_names(node: ManagedNode, start: Start) -> None:
    registry = start(PROFILES["docker-hub"])
    registry.add("library/alpine", WEB, "v1")
    await add_upstream(node, registry)
    assert (await get(node, "up/alpine/manifests/v1")).status_code == 404

    await add_upstream(node, registry, hosts=["docker.io"], repositories=["library/**"])
    assert (await node.node.client.head(f"/v2/up/alpine/manifests/{WEB.digest}")).is_success
    assert await serves(node, "up/alpine", WEB)
    assert (await get(node, f"up/alpine/blobs/{digest_of(b'web')}")).content == b"web"
    await until(lambda: is_stored(node, "up/library/alpine", "v1"))

    policy = {"repositories": ["up/library/**"], "blocked_digests": [WEB.digest]}
    await node.apply(document("AdmissionPolicy", "block", policy))
    assert (await get(node, "up/alpine/manifests/v1")).status_code == 403

    await ScanningNode(node).push("up/alpine", ARM64, "v1")
    assert await serves(node, "up/alpine", ARM64)


async def test_short_name_stays_with_an_upstream_that_takes_precedence(node: ManagedNode, start: Start) -> None:
    hub = start(Profile(), is_empty=True)
    hub.add("library/tool", ARM64, "v1")
    await add_upstream(node, hub, hosts=["docker.io"])
    company = start(Profile(), is_empty=True)
    company.add("tool", WEB, "v1")
    spec = {"url": company.url, "prefix": "up", "repositories": ["tool"]} | LOGIN
    await node.apply(document("Upstream", "company", spec))

    assert await serves(node, "up/tool", WEB)


@pytest.mark.parametrize(
    ("reference", "headers"),
    [
        ("v1", {"user-agent": "crane go-containerregistry"}),
        (WEB.digest, {"accept": "application/vnd.oci.image.manifest.v1+json, */*"}),
        (WEB.digest, {"user-agent": "oras/1.2"}),
        ("v1", {MIRROR_HEADER: "1"}),
    ],
    ids=["crane", "containerd", "oras", "mirror"],
)
@pytest.mark.parametrize("repository", ["up/alpine", "library/alpine"])
async def test_check_before_a_push_does_not_find_the_cached_image_of_another_name(
    node: ManagedNode, start: Start, repository: str, reference: str, headers: dict[str, str]
) -> None:
    registry = start(Profile(), is_empty=True)
    registry.add("library/alpine", WEB, "v1")
    await add_upstream(node, registry, hosts=["docker.io"], default=True)
    assert await serves(node, repository, WEB)

    response = await node.node.client.head(f"/v2/{repository}/manifests/{reference}", headers=headers)
    assert response.status_code == 404  # The client would otherwise report a push that has stored nothing.


@pytest.mark.slow
async def test_cache_waits_for_a_late_first_byte(node: ManagedNode, start: Start) -> None:
    await add_upstream(node, start(replace(PROFILES["nexus"], first_byte_seconds=15)))
    assert (await get(node, f"up/team/web/blobs/{digest_of(b'web')}")).content == b"web"


@pytest.mark.parametrize("status", [400, 403, 405, 415, 500])
async def test_mirror_tags_an_image_whose_sbom_is_refused(mirror: Any, start: Start, status: int) -> None:
    registry = start(Profile(empty_config=status), is_empty=True)
    target = mirror(registry)
    for _ in range(MAX_ATTACHMENT_ERRORS - 1 if status == 500 else 0):  # A short outage must not skip an attachment.
        with pytest.raises(CopyError):
            await target.reconcile(APP_V1)
        assert "v1" not in registry.repositories["team/app"].tags

    for _ in range(2):
        with pytest.raises(ImageSkipped, match=f"{SBOM.digest}, because the target returned {status}"):
            await target.reconcile(APP_V1)
    assert registry.repositories["team/app"].tags == {"v1": INDEX.digest, SIGNATURE.tag: SIGNATURE.digest}

    registry.profile = Profile()
    await target.reconcile(APP_V1)
    assert SBOM.digest in registry.repositories["team/app"].manifests


@pytest.mark.parametrize("refusal", ["PUT manifests", "PUT uploads"])
async def test_mirror_does_not_believe_a_page_with_status_200(mirror: Any, start: Start, refusal: str) -> None:
    with pytest.raises(CopyError, match="did not store it"):
        await mirror(start(Profile(refusals={refusal: 200}), is_empty=True)).reconcile(APP_V1)


async def test_mirror_names_the_repository_that_ecr_does_not_create(mirror: Any, start: Start) -> None:
    """Without a creation template, ECR returns NAME_UNKNOWN (github.com/plexsystems/sinker/issues/55)."""
    registry = start(replace(PROFILES["ecr"], creates_repositories=False), is_empty=True)
    target = mirror(registry)
    with pytest.raises(CopyError, match="does not create the repository team/app on a push, so create it there"):
        await target.reconcile(APP_V1)

    registry.repositories["team/app"] = Repository()
    await target.reconcile(APP_V1)
    assert registry.repositories["team/app"].tags["v1"] == INDEX.digest


async def test_mirror_reports_a_deletion_that_gets_404(node: ManagedNode, mirror: Any, start: Start) -> None:
    target = mirror(start(Profile(refusals={"DELETE manifests": 404})))
    (await node.node.client.delete("/v2/team/app/manifests/v1")).raise_for_status()
    with pytest.raises(ImageSkipped, match="does not support deleting"):
        await target.reconcile(APP_V1)


@pytest.mark.parametrize("status", [401, 500])
async def test_import_reports_referrers_that_it_cannot_list(
    terminal: Terminal, start: Start, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    monkeypatch.setattr(copy, "MAX_BACKOFF_SECONDS", 0.01)
    report = await run_import(terminal, start(Profile(refusals={"GET referrers": status})), code=3)
    assert not report["failures"]
    assert report["unconfirmed_lists"][f"/v2/team/app/referrers/{INDEX.digest}"] == 0


@pytest.mark.parametrize("status", [400, 404, 500])
async def test_import_needs_no_head_request(terminal: Terminal, start: Start, status: int) -> None:
    await run_import(terminal, start(Profile(refusals={"HEAD manifests": status})))
    assert await is_stored(terminal.node.admin, "team/app", SBOM.digest)


@pytest.mark.parametrize("options", ["", "--tag 'v*'", "--tag absent"])
async def test_import_without_a_list_of_tags_needs_their_names(terminal: Terminal, start: Start, options: str) -> None:
    report = await run_import(terminal, start(PROFILES["minimal"]), f"--repository team/app {options}", code=1)
    assert [failure["phase"] for failure in report["failures"]] == ["listing"]
