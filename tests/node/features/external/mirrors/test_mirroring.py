"""The controller of an in-process node mirrors to real Distribution, through a proxy that injects faults."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock
from uuid import uuid4

import msgspec
import pytest

from consensus.errors import LogUnavailable
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.cluster import RaiseClusterVersion
from consensus.state.commands.events import TrimEvents
from consensus.state.read import events
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.access import Caller
from node.errors import ImageRefused
from node.features.external.client.client import RegistryClient
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from node.features.external.mirrors import controller, sender
from node.features.external.mirrors.status import list_mirrors
from node.features.external.mirrors.transfer import MirrorTarget
from node.features.security.inspection.model import Evidence
from node.metadata.rpc import MetadataClient
from node.outbound import Outbound
from node.schemas.api import ApiRequest
from tests.support.content import MIB, noise, typed_digest
from tests.support.distribution.proxy import Fault, FaultyProxy, faulty_proxy
from tests.support.distribution.servers import PASSWORD, USERNAME, distribution_with_tokens
from tests.support.gateway.controllers import controller_context
from tests.support.gateway.node import serving
from tests.support.management import Json, ManagedNode, document, managed_node
from tests.support.security.images import Pushable, image_of, index_of, referrer, tag_attachment
from tests.support.security.node import ScanningNode, speed_up
from tests.support.security.signing import SigningKey
from tests.support.sleeps import replace_sleep
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

ONE, TWO, THREE = (image_of(each) for each in (b"one", b"two", b"three"))
SIGNATURE = Evidence("application/vnd.dsse.envelope.v1+json", {}, b"signature")


class FakeMetadata:
    """The metadata server of a leader, which can lose its quorum without noticing."""

    has_quorum = True

    async def sync(self) -> int:
        if not self.has_quorum:
            raise LogUnavailable("no quorum")
        return 0


@dataclass
class Site:
    """A node, and a prefix in the target that no other test uses. `target` bypasses the proxy."""

    api: ManagedNode
    proxy: FaultyProxy
    target: RegistryClient
    prefix: str
    metadata: FakeMetadata

    async def push(self, item: Pushable, tag: str = "", repository: str = "team/app") -> None:
        await ScanningNode(self.api).push(repository, item, tag)

    async def mirror(self, name: str = "cloud", **fields: Any) -> None:
        spec = {"url": self.proxy.url, "username": USERNAME, "password": PASSWORD, "repositories": ["**"]}
        await self.api.apply(document("Mirror", name, spec | {"prefix": self.prefix} | fields))

    async def status(self, name: str = "cloud", **expected: Any) -> Json:
        """Wait until the status has the expected fields, and return it."""
        found: Json = {}

        async def matches() -> bool:
            found.update(next(each for each in await self.api.items("/mirrors") if each["name"] == name))
            return expected.items() <= found.items()

        try:
            await until(matches, 20)
        except AssertionError:
            pytest.fail(f"expected {expected}, and found {found}")
        return found

    async def copy_of(self, reference: str, repository: str = "team/app") -> str | None:
        parsed = Digest.parse(reference) if ":" in reference else Tag(reference)
        found = await self.target.resolve(RepositoryName(f"{self.prefix}/{repository}"), parsed)
        return str(found) if found else None

    async def arrives(self, item: Pushable, tag: str = "", repository: str = "team/app") -> None:
        async def has_arrived() -> bool:
            with suppress(RemoteError):  # Distribution can return 500 for a manifest that it is just writing.
                return await self.copy_of(tag or item.tag or item.digest, repository) == item.digest
            return False

        await until(has_arrived, 20)
        await until(lambda: not self.proxy.unrecorded)  # The target shows a tag before the proxy has its response.

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        context = replace(controller_context(self.api, "mirrors"), metadata=cast(MetadataClient, self.metadata))
        task = asyncio.create_task(controller.run_mirrors(context))
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with distribution_with_tokens(tmp_path_factory.mktemp("target")) as running:
        yield running


@pytest.fixture
async def site(data_dir: Path, address: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    for module, name in ((controller, "REPORT_SECONDS"), (sender, "MIN_RETRY_SECONDS")):
        monkeypatch.setattr(module, name, 0.02)
    spec = msgspec.convert({"url": f"http://{address}", "username": USERNAME, "password": PASSWORD}, RemoteRegistry)
    async with (
        managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.1/32"]}) as api,
        Outbound(api.services.config).streaming_client() as http,
    ):
        with faulty_proxy(address) as proxy:
            yield Site(api, proxy, RegistryClient(RegistrySession(http, spec)), uuid4().hex, FakeMetadata())


async def test_existing_and_new_images_are_copied_if_they_match(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "PAGE_SIZE", 1)
    index = index_of(ONE, image_of(noise(2 * MIB)))
    for tag, repository in (("v1", "team/app"), ("v2", "team/app"), ("dev", "team/app"), ("v1", "other")):
        await site.push(index, tag, repository)
    await site.mirror(repositories=["team/**"], tags=["v*"])
    async with site.running():
        await site.status(state="ok")
        assert [await site.copy_of(tag) for tag in ("v1", "v2", "dev")] == [index.digest, index.digest, None]
        await site.push(TWO, "v3", "other")
        await site.push(TWO, "v1")
        await site.arrives(TWO, "v1")
        assert not [path for _, path, _ in site.proxy.requests if "/other/" in path]
        await site.mirror()
        await site.arrives(TWO, "v3", "other")


async def test_prefix_is_replaced(site: Site) -> None:
    await site.api.services.proposer.propose(RaiseClusterVersion(OUTSIDE_SERVICES_VERSION))
    await site.push(ONE, "v1")
    await site.push(signature := tag_attachment(ONE, SIGNATURE))
    await site.mirror(repositories=["team/*"], strip_prefix="team")
    async with site.running():
        await site.status(state="ok")
    assert [await site.copy_of(tag, "app") for tag in ("v1", signature.tag)] == [ONE.digest, signature.digest]
    assert not [path for _, path, _ in site.proxy.requests if "team" in path]


async def test_renamed_repository_is_copied_under_its_new_name(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await site.status(state="ok")
        await site.api.post("/repository-renames/team/app", target="team/api")
        await site.arrives(ONE, "v1", "team/api")


async def test_another_meridian_gets_the_times_of_the_tags(
    site: Site, tmp_path_factory: pytest.TempPathFactory
) -> None:
    await site.push(ONE, "v9")
    await site.push(TWO, "v10")
    async with managed_node(tmp_path_factory.mktemp("meridian")) as target, serving(target.node) as port:
        await site.mirror(url=f"http://127.0.0.1:{port}")
        async with site.running():
            await site.status(state="ok")
        copies = await target.items(f"/repositories/{site.prefix}/team/app/tags")
    originals = await site.api.items("/repositories/team/app/tags")
    assert [tag["updated"] for tag in copies] == [tag["updated"] for tag in originals]


async def test_comparison_of_an_unchanged_tag_needs_one_head_request(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await site.status(state="ok")
        await site.mirror(paused=True)
        await site.status(state="paused")
        site.proxy.requests.clear()
        await site.mirror()
        await site.status(state="ok")
    assert [method for method, _, status in site.proxy.requests if status != 401] == ["HEAD"]


async def test_attachments_follow_their_image_whatever_the_tag_filter(site: Site) -> None:
    await site.push(index := index_of(ONE), "v1")
    await site.push(TWO, "dev")
    await site.mirror(tags=["v*"])
    async with site.running():
        await site.status(state="ok")
        await site.push(unrelated := tag_attachment(TWO, SIGNATURE))
        first = referrer(ONE, SIGNATURE)
        for each in (first, referrer(first, SIGNATURE), tag_attachment(index, SIGNATURE)):
            await site.push(each)
            await site.arrives(each)
        assert await site.copy_of(ONE.digest.replace(":", "-"))  # Distribution lists the referrers under this tag.
        assert await site.copy_of(unrelated.tag) is None


async def test_slow_copy_does_not_write_an_outdated_tag(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    fetching, fetched = asyncio.Event(), asyncio.Event()

    async def fetch_slowly(*_: object) -> None:
        fetching.set()
        await fetched.wait()

    monkeypatch.setattr(site.api.services.this_member, "fetch", fetch_slowly)
    await site.push(ONE, "latest")
    await site.mirror()
    async with site.running():
        await until(fetching.is_set)
        await site.push(TWO, "latest")
        fetched.set()
        await site.arrives(TWO, "latest")
    assert site.proxy.count("PUT", "/manifests/latest") == 1


async def test_member_without_a_quorum_writes_no_tag(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.mirror()
    site.metadata.has_quorum = False
    async with site.running():
        await site.status(state="failing", error="no quorum")
        assert await site.copy_of("v1") is None
        site.metadata.has_quorum = True
        await site.arrives(ONE, "v1")


@pytest.mark.parametrize("fault", ["down", *(pytest.param(e, marks=pytest.mark.slow) for e in ("hang", "500", "401"))])
async def test_outage_loses_no_image_and_delays_no_other_mirror(site: Site, address: str, fault: Fault) -> None:
    site.proxy.fault, tags = fault, [f"v{number}" for number in range(sender.CONCURRENT_IMAGES + 2)]
    await site.mirror(timeout="0.5s")
    await site.mirror("direct", url=f"http://{address}", prefix=f"{site.prefix}/direct")
    async with site.running():
        for tag in tags:
            await site.push(ONE, tag)
        await site.arrives(ONE, tags[-1], "direct/team/app")
        status = await site.status(state="failing", backlog=len(tags), failed=sender.CONCURRENT_IMAGES)
        assert status["error"].startswith("the target ")
        site.proxy.fault = ""
        await site.status(state="ok", failed=0, error="")
        assert [await site.copy_of(tag) for tag in tags] == [ONE.digest] * len(tags)


async def test_refused_images_are_reported_and_retried_and_block_nothing(site: Site) -> None:
    site.proxy.fault, site.proxy.only, count = "500", "/manifests/bad", sender.CONCURRENT_IMAGES + 1
    for number in range(count):
        await site.push(ONE, f"bad{number}")
    await site.push(TWO, "good")
    await site.mirror()
    async with site.running():
        await site.arrives(TWO, "good")
        problem = (await site.status(state="failing", failed=count))["failed_images"][0]
        assert problem["image"].startswith("team/app:bad")
        assert "the target returned 500" in problem["reason"]
        site.proxy.fault = ""
        await site.status(state="ok")
        assert await site.copy_of("bad0") == ONE.digest


async def test_rate_limit_pauses_the_requests(site: Site) -> None:
    site.proxy.fault, site.proxy.only = "429", "/manifests/"
    for number in range(10):
        await site.push(ONE, f"v{number}")
    await site.mirror()
    async with site.running():
        await site.status(backlog=10, failed=sender.CONCURRENT_IMAGES)
    assert len(site.proxy.requests) == sender.CONCURRENT_IMAGES


@pytest.mark.parametrize("fault", ["429", "503"])
async def test_retry_after_pauses_the_whole_mirror(site: Site, monkeypatch: pytest.MonkeyPatch, fault: Fault) -> None:
    now = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(sender, "clock", SimpleNamespace(cluster_ms=lambda: 1, monotonic=lambda: now.seconds))
    pauses = []

    async def sleep(seconds: float) -> None:
        if seconds < 1:
            await asyncio.sleep(seconds)
        else:
            pauses.append(seconds)
            await until(lambda: now.seconds)

    replace_sleep(monkeypatch, sender, sleep)
    site.proxy.fault, site.proxy.only = fault, "/manifests/v1"
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await site.status(failed=1)
        await site.push(TWO, "v2")
        await until(lambda: len(pauses) == sender.CONCURRENT_IMAGES)
        assert (set(pauses), len(site.proxy.requests)) == ({7}, 1)

        site.proxy.fault = ""
        now.seconds = 7
        await site.status(state="ok")
    assert [await site.copy_of(tag) for tag in ("v1", "v2")] == [ONE.digest, TWO.digest]


async def test_status_names_only_the_images_that_the_caller_may_see(site: Site) -> None:
    site.proxy.fault, site.proxy.only = "500", "/manifests/"
    for repository in ("public", "secret"):
        await site.push(ONE, "v1", repository)
    await site.mirror()
    caller = cast(Caller, SimpleNamespace(allows=lambda _, repository: repository == "public"))
    async with site.running():
        await site.status(failed=2)
        (status,) = (await list_mirrors.handler(replace(site.api.services, caller=caller), ApiRequest())).items
    assert [each.image for each in status.failed_images] == ["public:v1"]


async def test_corrupt_layer_is_not_stored_in_the_target(site: Site, data_dir: Path) -> None:
    await site.push(ONE, "v1")
    layer = typed_digest(b"one")
    stored = data_dir / "blobs/sha256" / layer.hex[:2] / layer.hex
    stored.chmod(0o600)
    stored.write_bytes(b"bad")
    await site.mirror()
    async with site.running():
        await site.status(error=f"the source has wrong content for the blob {layer}")
        assert await site.copy_of("v1") is None
        stored.write_bytes(b"one")
        await site.arrives(ONE, "v1")


async def test_failures_beyond_the_limit_are_found_by_a_comparison(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "MAX_PROBLEMS", 0)
    monkeypatch.setattr(sender, "MAX_RETRY_SECONDS", 0.05)
    site.proxy.fault, site.proxy.only = "500", "/manifests/"
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await until(lambda: any(status == 500 for *_, status in site.proxy.requests))
        site.proxy.fault = ""
        await site.arrives(ONE, "v1")


@pytest.mark.parametrize("is_pending", [True, False])
async def test_skipped_images_beyond_the_limit_are_found_by_a_comparison(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_pending: bool
) -> None:
    monkeypatch.setattr(sender, "MAX_PROBLEMS", 0)
    monkeypatch.setattr(sender, "MAX_RETRY_SECONDS", 0.05)
    reconcile = MirrorTarget.reconcile
    refuse = AsyncMock(side_effect=ImageRefused("it is blocked", is_pending=is_pending))
    monkeypatch.setattr(MirrorTarget, "reconcile", refuse)
    await site.api.apply(document("Project", "team"))
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await until(lambda: refuse.called)
        monkeypatch.setattr(MirrorTarget, "reconcile", reconcile)
        if not is_pending:
            spec = {"repositories": ["team/**"], "mode": "warn", "blocked_digests": [ONE.digest]}
            await site.api.apply(document("AdmissionPolicy", "relaxed", spec) | {"project": "team"})
        await site.arrives(ONE, "v1")


async def test_trimmed_events_start_a_full_comparison(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.mirror()
    async with site.running():
        await site.status(state="ok")
        monkeypatch.setattr(sender, "MAX_QUEUED", 0)  # The sender holds its next batch, as if its queue were full.
        await site.push(ONE, "held", "other")
        await site.push(ONE, "v1")
        await site.api.services.proposer.propose(TrimEvents(await site.api.services.read(events.latest_cursor), 0))
        assert await site.copy_of("v1") is None
        monkeypatch.setattr(sender, "MAX_QUEUED", 10)
        await site.arrives(ONE, "v1")


async def test_residency_rule_needs_an_allowed_region(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.api.apply(document("ResidencyRule", "home", {"repositories": ["team/**"], "denied_regions": ["us"]}))
    await site.mirror()
    async with site.running():
        assert "has no region" in (await site.status(state="ok", skipped=1))["skipped_images"][0]["reason"]
        await site.mirror(region="us")
        await site.status(state="failing", error="the region us has no member")
        assert not site.proxy.requests
        await site.mirror(region="eu")
        await site.arrives(ONE, "v1")
        await site.api.apply(document("ResidencyRule", "home", {"repositories": ["team/**"], "denied_regions": ["eu"]}))
        assert "does not allow team/app in region eu" in (await site.status(skipped=1))["skipped_images"][0]["reason"]


async def test_blocked_image_and_blocked_referrer_wait_for_the_policy_to_change(site: Site) -> None:
    runnable = image_of(b"runnable", subject=TWO.descriptor)
    for item, tag in ((ONE, "v1"), (TWO, "v2"), (runnable, "")):
        await site.push(item, tag)
    policy = {"repositories": ["team/**"], "blocked_digests": [ONE.digest, runnable.digest]}
    await site.api.apply(document("AdmissionPolicy", "strict", policy))
    await site.mirror()
    async with site.running():
        reasons = {e["image"]: e["reason"] for e in (await site.status(state="ok", skipped=2))["skipped_images"]}
        assert reasons["team/app:v1"].startswith("AdmissionPolicy strict blocks it")
        assert f"without its attachment {runnable.digest}" in reasons["team/app:v2"]
        assert [await site.copy_of(each.digest) for each in (ONE, TWO, runnable)] == [None, TWO.digest, None]
        await site.api.apply(document("AdmissionPolicy", "strict", policy | {"mode": "warn"}))
        await site.arrives(ONE, "v1")
        await site.arrives(runnable)


async def test_policy_of_a_project_takes_effect_without_a_new_comparison(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.push(TWO, "v1", "other")
    policy = {"blocked_digests": [ONE.digest]}
    await site.api.apply(document("Project", "team"), document("AdmissionPolicy", "own", policy, project="team"))
    await site.mirror()
    async with site.running():
        await site.status(state="ok", skipped=1)
        before = len(site.proxy.requests)
        await site.api.apply(document("AdmissionPolicy", "own", policy | {"mode": "warn"}, project="team"))
        await site.arrives(ONE, "v1")
        await site.status(state="ok", skipped=0)
    assert not [path for _, path, _ in site.proxy.requests[before:] if "/other/" in path]


async def test_platform_that_an_expression_blocks_is_not_copied(site: Site) -> None:
    debug = image_of(b"debug", annotations={"debug": "true"})
    await site.push(index_of(ONE, debug), "index")
    await site.push(Pushable(debug.digest.encode(), "application/x-note"), "note")
    await site.push(TWO, "plain")
    policy = {"repositories": ["team/**"], "expression": '!("debug" in image.annotations)'}
    await site.api.apply(document("AdmissionPolicy", "no-debug", policy))
    await site.mirror()
    async with site.running():
        await site.arrives(TWO, "plain")
        await site.status(state="ok", skipped=2)
        assert await site.copy_of(debug.digest) is None


async def test_image_is_copied_once_its_signature_is_verified(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    speed_up(monkeypatch)
    key = SigningKey()
    policy = {"repositories": ["team/**"], "require_signature": {"public_keys": [key.public_pem]}}
    await site.api.apply(document("AdmissionPolicy", "signed", policy))
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running(), ScanningNode(site.api).controllers():
        assert "it is not signed" in (await site.status(skipped=1))["skipped_images"][0]["reason"]
        await site.push(signature := tag_attachment(ONE, key.tag_signature(ONE.digest)))
        await site.arrives(ONE, "v1")
        assert await site.copy_of(signature.tag) == signature.digest


async def test_incomplete_index_is_skipped_until_it_is_complete(tmp_path: Path, site: Site) -> None:
    sections = {"outbound": {"allowed_networks": ["127.0.0.1/32"]}, "registry": {"sparse_indexes": True}}
    (tmp_path / "sparse").mkdir()
    async with managed_node(tmp_path / "sparse", **sections) as site.api, site.running():  # type: ignore[arg-type]
        await site.push(index := index_of(ONE, TWO)._replace(children=(ONE,)), "v1")
        await site.mirror()
        assert TWO.digest in (await site.status(state="ok", skipped=1))["skipped_images"][0]["reason"]
        assert not site.proxy.requests
        await site.push(TWO)
        await site.arrives(index, "v1")


async def test_wildcards_do_not_match_the_advisories(site: Site) -> None:
    await site.mirror()
    async with site.running():
        await site.status(state="ok")
        await site.api.services.registry.artifacts.put_artifact(
            RepositoryName("meridian/advisories"), "application/example", [], Tag("osv")
        )
        await site.push(ONE, "v1", "meridian/server")
        await site.arrives(ONE, "v1", "meridian/server")
        assert not [path for _, path, _ in site.proxy.requests if "advisories" in path]
        await site.mirror(repositories=["meridian/advisories"])
        await until(lambda: any("advisories" in path for _, path, _ in site.proxy.requests))


async def test_tag_that_the_target_cannot_delete_is_skipped_and_its_manifest_stays(site: Site) -> None:
    await site.push(ONE, "v1")
    await site.mirror()
    async with site.running():
        await site.arrives(ONE, "v1")
        (await site.api.node.client.delete("/v2/team/app/manifests/v1")).raise_for_status()
        await site.push(TWO, "v2")
        await site.arrives(TWO, "v2")
        assert "DELETE" not in [method for method, *_ in site.proxy.requests]
        await site.mirror(delete_tags=True)
        assert "does not support" in (await site.status(state="ok", skipped=1))["skipped_images"][0]["reason"]
        assert await site.copy_of("v1") == ONE.digest


async def test_changes_by_another_mirror_are_not_passed_on(site: Site) -> None:
    await site.push(ONE)
    await site.push(TWO, "deleted")
    await site.mirror(delete_tags=True)
    async with site.running():
        await site.arrives(TWO, "deleted")
        client, headers = site.api.node.client, {"meridian-mirror": "1", "content-type": ONE.media_type}
        (await client.delete("/v2/team/app/manifests/deleted", headers=headers)).raise_for_status()
        (await client.put("/v2/team/app/manifests/v1", content=ONE.manifest, headers=headers)).raise_for_status()
        (skipped,) = (await site.status(state="ok", skipped=1))["skipped_images"]
        assert skipped == {"image": "team/app:v1", "reason": "the mirror of another registry has set this tag"}
        await site.push(THREE, "v1")
        await site.arrives(THREE, "v1")
    assert "DELETE" not in [method for method, *_ in site.proxy.requests]
    assert await site.copy_of(ONE.digest) is None


@pytest.mark.parametrize(
    ("scheme", "warnings"), [("https", []), ("http", ["Mirror/a sends its credentials without TLS"])]
)
async def test_password_without_tls_causes_a_warning(site: Site, scheme: str, warnings: list[str]) -> None:
    spec = {
        "url": f"{scheme}://{site.proxy.address}",
        "username": USERNAME,
        "password": PASSWORD,
        "repositories": ["**"],
    }
    for dry_run in (True, False):
        assert (await site.api.apply(document("Mirror", "a", spec), dry_run=dry_run))["warnings"] == warnings
