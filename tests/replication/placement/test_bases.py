"""The choice of the blobs that a changed blob is compared with."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from chaos.harness.images import Json, build_index, build_manifest, descriptor, digest_of
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from replication.fetch.sources import BlobRequest
from replication.peers.messages import TransferReason
from replication.placement import bases
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest
from tests.support.replication.platforms import entry, media_type_of

APP = "team/app"


def layer(name: str, size_bytes: int = 1000, title: str = "") -> Json:
    annotations = {"org.opencontainers.image.title": title} if title else {}
    return descriptor(digest_of(name.encode()), size_bytes) | {"annotations": annotations | {"name": name}}


class Registry:
    """A state in which the digest of each blob is that of its name."""

    def __init__(self, node: StateNode) -> None:
        self.node = node
        self.names: dict[Digest, str] = {}

    def image(self, *layers: Json, repository: str = APP) -> bytes:
        config = layer("config", 2)
        for blob in (config, *layers):
            digest = Digest.parse(blob["digest"])
            self.names[digest] = blob["annotations"]["name"]
            if "urls" not in blob:
                facts = (BlobDescriptor(digest, blob["size"]),)
                self.node.apply(RecordBlobs(RepositoryName(repository), StoreId("a" * 32), facts))
        return self.put(build_manifest(config, layers), repository)

    def put(self, content: bytes, repository: str = APP) -> bytes:
        name = RepositoryName(repository)
        facts = parse_manifest(content, media_type_of(content)).facts
        digest = typed_digest(content)
        self.node.apply(PutManifest(name, digest, len(content), content, facts, (), None, sparse=False))
        assert self.node.views.read_blocking(lambda txn: txn.resolve(name, digest))
        return content

    def bases(self, name: str, repository: str = APP) -> list[str]:
        request = BlobRequest(typed_digest(name.encode()), 1000, (), reason=TransferReason(repository=repository))
        return [self.names[base] for base in self.node.views.read_blocking(partial(bases.find_bases, request))]


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield Registry(node)


def test_same_place_in_the_nearest_image_comes_first(registry: Registry) -> None:
    for version in "1234":
        registry.image(layer("shared"), layer(f"libraries {version}"), layer(f"app {version}"))
    assert registry.bases("app 4")[:4] == ["app 3", "app 2", "app 1", "libraries 3"]
    assert registry.bases("libraries 1")[0] == "libraries 2"
    assert "shared" not in registry.bases("app 4")


def test_layer_that_has_moved_is_found_by_its_size(registry: Registry) -> None:
    registry.image(layer("old"), layer("smaller", 500), layer("tiny", 100), layer("huge", 5000))
    registry.image(layer("inserted", 10), layer("new"))
    assert registry.bases("new") == ["old", "smaller"]


def test_file_of_an_artifact_is_found_by_its_name(registry: Registry) -> None:
    registry.image(layer("old 1", title="1.safetensors"), layer("old 2", title="2.safetensors"))
    registry.image(layer("new 2", title="2.safetensors"), layer("new 1", title="1.safetensors"))
    assert registry.bases("new 1")[0] == "old 1"


def test_image_of_an_index_is_compared_with_its_own_platform(registry: Registry) -> None:
    for version in "12":
        entries = [entry(registry.image(layer(f"{name} {version}")), f"linux/{name}") for name in ("amd64", "arm64")]
        registry.put(build_index(entries))
    assert (registry.bases("amd64 2")[0], registry.bases("arm64 2")[0]) == ("amd64 1", "arm64 1")


def test_base_never_comes_from_another_repository(registry: Registry) -> None:
    registry.image(layer("sibling"), repository="team/other")
    registry.image(layer("secret"), repository="rival/app")
    foreign = {"mediaType": "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip", "urls": ["https://a.invalid"]}
    registry.image(layer("secret") | foreign)
    registry.image(layer("new"))
    assert registry.bases("new") == []


def test_shared_blob_is_compared_only_in_the_repository_that_needs_it(registry: Registry) -> None:
    for repository in ("rival/app", "team/other", APP):
        registry.image(layer(f"old of {repository}"), repository=repository)
        registry.image(layer("new"), repository=repository)
    assert registry.bases("new") == ["old of team/app"]
    assert registry.bases("new", repository="") == []


def test_only_nearby_manifests_are_read(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bases, "NEARBY_MANIFESTS", 1)
    for version in "12345":
        registry.image(layer(version))
    assert registry.bases("3") == ["2", "4"]
    assert registry.bases("in no manifest") == []
