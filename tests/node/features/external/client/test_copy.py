"""The copier, with Meridian and with real distribution, which has no referrers API, as its targets."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from chaos.harness import images
from consensus.model.names import RepositoryName, Tag
from consensus.system.tasks import run_all
from node.features.external.client import copy
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.push import RegistryWriter, referrers_tag
from node.features.external.client.session import RemoteError
from tests.support.content import MIB, noise, typed_digest
from tests.support.distribution.memory import MemorySource, entry, registry_writer
from tests.support.distribution.proxy import FaultyProxy, faulty_proxy
from tests.support.distribution.servers import PASSWORD, USERNAME, distribution_with_tokens
from tests.support.gateway.node import InProcessNode, in_process_node, serving
from tests.support.waiting import until

APP, OTHER, V1 = RepositoryName("team/app"), RepositoryName("team/other"), Tag("v1")
LARGE = noise(MIB + 1)


@pytest.fixture
def source() -> MemorySource:
    return MemorySource()


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[InProcessNode]:
    async with in_process_node(tmp_path, registry={"sparse_indexes": True}) as running:
        yield running


@pytest.fixture
async def meridian(node: InProcessNode) -> AsyncIterator[RegistryWriter]:
    async with serving(node) as port, registry_writer(f"127.0.0.1:{port}", single_post=True) as writer:
        yield writer


@pytest.fixture(scope="module")
def distribution_address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with distribution_with_tokens(tmp_path_factory.mktemp("distribution")) as address:
        yield address


@pytest.fixture
def proxy(distribution_address: str) -> Iterator[FaultyProxy]:
    with faulty_proxy(distribution_address) as running:
        yield running


@pytest.fixture
async def distribution(proxy: FaultyProxy) -> AsyncIterator[RegistryWriter]:
    async with registry_writer(proxy.address, username=USERNAME, password=PASSWORD) as writer:
        yield writer


async def test_everything_arrives_through_a_registry_without_the_referrers_api(
    source: MemorySource, distribution: RegistryWriter, meridian: RegistryWriter
) -> None:
    amd64, arm64 = source.image("", LARGE, b""), source.image("", b"arm64")
    index = source.index("team/app:v1", amd64, arm64)
    notes = [source.referrer(index, b"note %d" % number) for number in range(3)]
    nested, of_child = source.referrer(notes[0], b"nested"), source.referrer(arm64, b"of child")
    signature = source.image(f"team/app:{referrers_tag(amd64.digest)}.sig", b"signature")

    await ImageCopier(source, distribution).copy(APP, V1, APP, [V1])
    fallback = await distribution.manifest(APP, referrers_tag(index.digest))
    assert fallback
    assert {each["artifactType"] for each in json.loads(fallback.content)["manifests"]} == {
        "application/vnd.example.note"
    }
    copied = await ImageCopier(distribution, meridian).copy(APP, V1, OTHER, [V1])

    assert copied.manifests == source.manifests
    assert {*await meridian.tags(OTHER)} == {V1, Tag(f"{referrers_tag(amd64.digest)}.sig")}
    assert await meridian.resolve(OTHER, Tag(f"{referrers_tag(amd64.digest)}.sig")) == signature.digest
    assert sorted(await meridian.referrers(OTHER, index.digest) or ()) == sorted(each.digest for each in notes)
    assert await meridian.referrers(OTHER, notes[0].digest) == [nested.digest]
    assert await meridian.referrers(OTHER, arm64.digest) == [of_child.digest]


async def test_a_repeated_copy_downloads_only_what_is_new(source: MemorySource, meridian: RegistryWriter) -> None:
    index = source.index("team/app:v1", child := source.image("", b"layer"))
    await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    note = source.referrer(child, b"later")
    source.reads.clear()
    copied = await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    assert copied.tags == {V1: (index.digest, index.digest, "unchanged")}
    assert {*source.reads} == {note.digest, *note.parsed.facts.blobs}
    assert await meridian.referrers(APP, child.digest) == [note.digest]


async def test_a_sparse_index_in_the_target_is_completed(source: MemorySource, meridian: RegistryWriter) -> None:
    index = source.index("team/app:v1", child := source.image("", b"layer"))
    await meridian.put_manifest(APP, index, V1)
    await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    assert await meridian.resolve(APP, child.digest)


@pytest.mark.parametrize("kind", ["meridian", "distribution"])
async def test_concurrent_copies_download_a_shared_blob_once(
    source: MemorySource, meridian: RegistryWriter, distribution: RegistryWriter, kind: str
) -> None:
    names = [RepositoryName(f"shared/{number % 2}") for number in range(4)]
    manifests = [source.image("", LARGE, b"own %d" % number) for number in range(4)]
    copier = ImageCopier(source, target := meridian if kind == "meridian" else distribution)
    await run_all(copier.copy(APP, each.digest, name) for each, name in zip(manifests, names, strict=True))
    assert (source.reads[typed_digest(LARGE)], copier.totals.mounted_blobs) == (1, 1)
    assert all([await target.has_blob(name, typed_digest(LARGE)) for name in names])


async def test_a_source_cannot_move_a_blob_of_the_target_by_naming_it(
    source: MemorySource, meridian: RegistryWriter
) -> None:
    private = source.image("", b"private")
    await ImageCopier(source, meridian).copy(APP, private.digest, APP)
    del source.blobs[typed_digest(b"private")]

    copier = ImageCopier(source, meridian)
    await copier.copy(APP, private.digest, APP)
    with pytest.raises(CopyError, match="has no blob"):
        await copier.copy(OTHER, private.digest, OTHER)
    assert not await meridian.has_blob(OTHER, typed_digest(b"private"))


@pytest.mark.e2e
@pytest.mark.parametrize("layer", [b"small", LARGE], ids=["buffered", "streamed"])
@pytest.mark.parametrize("damage", ["changed", "short", "long", "missing"])
async def test_a_damaged_blob_stores_nothing(
    source: MemorySource, node: InProcessNode, meridian: RegistryWriter, layer: bytes, damage: str
) -> None:
    source.image("team/app:v1", layer)
    del source.blobs[digest := typed_digest(layer)]
    if damage != "missing":
        source.blobs[digest] = {"changed": b"!" + layer[1:], "short": layer[:-1], "long": layer * 2}[damage]
    with pytest.raises(CopyError, match=f"^the source has (wrong content for the|no) blob {digest}$"):
        await ImageCopier(source, meridian, attempts=3).copy(APP, V1, APP, [V1])
    assert not await meridian.has_blob(APP, digest)
    assert not await meridian.resolve(APP, V1)
    await until(lambda: not node.open_upload_count(), 5)


async def test_the_tag_is_not_set_before_its_signature_has_arrived(
    source: MemorySource, meridian: RegistryWriter
) -> None:
    source.referrer(source.image("team/app:v1", b"layer"), b"signature")
    del source.blobs[typed_digest(b"signature")]
    with pytest.raises(CopyError, match="has no blob"):
        await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    assert not await meridian.resolve(APP, V1)


async def test_an_interrupted_update_of_the_fallback_tag_is_repaired(
    source: MemorySource, distribution: RegistryWriter, proxy: FaultyProxy
) -> None:
    note = source.referrer(image := source.image("", b"interrupted"), b"note")
    proxy.fault, proxy.only = "500", "/manifests/sha256-"
    with pytest.raises(CopyError, match=r"^the target returned 500") as raised:
        await ImageCopier(source, distribution).copy(APP, image.digest, OTHER)
    assert (raised.value.side, raised.value.is_transient, raised.value.retry_seconds) == ("target", True, 7)
    proxy.fault = ""
    for _ in range(2):
        await ImageCopier(source, distribution).copy(APP, image.digest, OTHER)
    fallback = await distribution.manifest(OTHER, referrers_tag(image.digest))
    assert fallback
    assert [each["digest"] for each in json.loads(fallback.content)["manifests"]] == [str(note.digest)]


@pytest.mark.parametrize("fault", ["429", "500"])
async def test_transient_errors_are_retried(
    source: MemorySource, distribution: RegistryWriter, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(copy, "MAX_BACKOFF_SECONDS", 0.01)
    image = source.image("", noise(MIB + 1, fault))
    proxy.fault, proxy.only = "429" if fault == "429" else "500", f"digest={image.parsed.facts.blobs[1]}"
    copying = asyncio.create_task(ImageCopier(source, distribution, attempts=1000).copy(APP, image.digest, OTHER))
    await until(lambda: sum(status == int(fault) for _, _, status in proxy.requests) >= 2)
    proxy.fault = ""
    await copying
    assert await distribution.resolve(OTHER, image.digest)


async def test_a_target_that_stops_reading_causes_a_timeout() -> None:
    async def endless() -> AsyncIterator[bytes]:
        while True:
            yield LARGE

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with registry_writer(f"127.0.0.1:{listener.getsockname()[1]}", timeout_seconds=0.1) as writer:
            with pytest.raises(RemoteError, match="accepted no data"):
                await writer._write("PUT", "/v2/", "", {}, endless())


async def test_a_different_tag_is_moved_unless_it_must_be_kept(source: MemorySource, meridian: RegistryWriter) -> None:
    old = source.image("team/app:v1", b"old")
    await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    new = source.image("team/app:v1", b"new")
    for keep, dry_run, action, result in ((True, False, "kept", old), (False, True, "moved", old)):
        copied = await ImageCopier(source, meridian, keep_tags=keep, dry_run=dry_run).copy(APP, V1, APP, [V1])
        assert copied.tags == {V1: (new.digest, old.digest, action)}
        assert await meridian.resolve(APP, V1) == result.digest
        assert not await meridian.has_blob(APP, typed_digest(b"new"))
    await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    with pytest.raises(RemoteError, match="412"):
        await meridian.put_manifest(APP, old, V1, replace=False)
    assert await meridian.resolve(APP, V1) == new.digest


async def test_unusual_references(source: MemorySource, meridian: RegistryWriter) -> None:
    source.blobs |= {typed_digest(each): each for each in (b"foreign", b"ambiguous", b"mentioned")}
    foreign = images.descriptor_of(b"foreign", images.LAYER) | {"urls": ["https://example.com/layer"]}
    windows = source.image("", layers=[foreign])
    opaque = source.add("", f"{typed_digest(b'mentioned')} {typed_digest(b'absent')}".encode(), images.OPAQUE)
    source.add("team/app:v1", images.build_index([entry(windows), entry(opaque), images.descriptor_of(b"ambiguous")]))
    await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])
    stored = [await meridian.has_blob(APP, typed_digest(each)) for each in (b"foreign", b"ambiguous", b"mentioned")]
    assert stored == [False, True, True]
    assert await meridian.manifest(APP, opaque.digest) == opaque


@pytest.mark.e2e
async def test_cycles_end_and_depth_is_limited(source: MemorySource, meridian: RegistryWriter) -> None:
    image = source.image("team/app:v1", b"layer")
    source.add(f"team/app:{referrers_tag(image.digest)}.sig", image.content)
    source.add("", images.build_index([entry(image)], subject=entry(image)))
    assert len((await ImageCopier(source, meridian).copy(APP, V1, APP, [V1])).manifests) == 2
    for _ in range(copy.MAX_DEPTH + 1):
        image = source.index("", image)
    with pytest.raises(CopyError, match="nested over 16 deep"):
        await ImageCopier(source, meridian).copy(APP, image.digest, APP)
