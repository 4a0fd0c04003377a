"""The projects and images of the company, as resources and as commands of the state machine."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import msgspec

from bench.harness.state import RegionCommand, sha256
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor_of
from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.images import RecordReplicated, TaggedImage
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from node.features.security.scanning.results import ScanResult

PROJECTS = 200
IMAGES_PER_REPOSITORY = 100
MIN_IMAGES_PER_PROJECT = 10  # A very small company has fewer projects.
EXPIRED_INTERVAL = 50  # Retention removes one build in 50, as a daily run does with 20,000 of a million images.
BASE_LAYERS = 10
PACKAGES_PER_IMAGE = 100
SEEDED_LAYER_BYTES = 256
PUSHED_LAYERS = 5
PUSHED_LAYER_BYTES = 16_384
ROBOT = "ci"


class Image(NamedTuple):
    """A tagged image. `own_blobs` are its config and the layers that no other image has."""

    repository: str
    tag: str
    own_blobs: tuple[bytes, ...]
    shared_layers: tuple[bytes, ...] = ()

    @property
    def blobs(self) -> tuple[bytes, ...]:
        """The config and all layers."""
        return self.own_blobs + self.shared_layers

    @property
    def manifest(self) -> bytes:
        """The content of the manifest."""
        config, *own_layers = self.own_blobs
        layers = [descriptor_of(layer, LAYER) for layer in (*self.shared_layers, *own_layers)]
        return build_manifest(descriptor_of(config, CONFIG), layers)


def new_image(repository: str, tag: str, layers: int = PUSHED_LAYERS, layer_bytes: int = PUSHED_LAYER_BYTES) -> Image:
    """Return an image whose config and layers are unique to this repository and tag."""
    name = f"{repository}:{tag}"
    config = msgspec.json.encode({"architecture": "amd64", "os": "linux", "config": {"Labels": {"build": name}}})
    own_layers = [_layer(f"{name} {number}", layer_bytes) for number in range(layers)]
    return Image(repository, tag, (config, *own_layers))


def _layer(seed: str, size_bytes: int) -> bytes:
    return hashlib.shake_128(seed.encode()).digest(size_bytes)


@dataclass(frozen=True)
class Company:
    """A company with this many seeded images, which are numbered from 0.

    Each image has a config and two layers of its own, a layer of its repository, and one of a few base layers.
    """

    images: int

    @property
    def projects(self) -> list[str]:
        """The names of the projects."""
        return [f"team-{number}" for number in range(self._project_count)]

    @property
    def _project_count(self) -> int:
        return min(PROJECTS, self.images // MIN_IMAGES_PER_PROJECT)

    @property
    def repositories(self) -> int:
        """The number of repositories."""
        return max(self._project_count, self.images // IMAGES_PER_REPOSITORY)

    def repository(self, number: int) -> str:
        """Return the repository of the image with this number."""
        position = number % self.repositories
        return f"team-{position % self._project_count}/app-{position}"

    def is_expired(self, number: int) -> bool:
        """Return whether retention must remove the image with this number."""
        return number // self.repositories % EXPIRED_INTERVAL == 0

    def image(self, number: int) -> Image:
        """Return a seeded image."""
        repository = self.repository(number)
        tag = f"pr-{number}" if self.is_expired(number) else f"v{number}"
        base = _layer(f"base {number % self.repositories % BASE_LAYERS}", SEEDED_LAYER_BYTES)
        dependencies = _layer(repository, SEEDED_LAYER_BYTES)
        return new_image(repository, tag, 2, SEEDED_LAYER_BYTES)._replace(shared_layers=(base, dependencies))

    def by_repository(self) -> Iterator[list[Image]]:
        """Yield the images of each repository."""
        for first in range(self.repositories):
            yield [self.image(number) for number in range(first, self.images, self.repositories)]

    def blobs(self) -> Iterator[bytes]:
        """Yield the content of every blob once."""
        shared = set[bytes]()
        for image in chain.from_iterable(self.by_repository()):
            yield from image.own_blobs
            shared.update(image.shared_layers)
        yield from shared

    def commands(self, stores: Mapping[str, StoreId]) -> Iterator[Command | RegionCommand]:
        """Yield the commands that push, scan and replicate all images. `stores` has the store of each region."""
        for images in self.by_repository():
            yield from _repository_commands(images, stores)


def project_resources(project: str) -> list[dict[str, Any]]:
    """Return a project with its robot, the robot's role binding, and a policy that removes the tags `pr-*`."""
    specs = {
        "Robot": {},
        "RoleBinding": {"subjects": [f"robot:{project}/{ROBOT}"], "role": "writer"},
        "RetentionPolicy": {"tags": ["pr-*"], "keep_younger_than": "1s"},
    }
    owned = [{"kind": kind, "project": project, "name": ROBOT, "spec": spec} for kind, spec in specs.items()]
    return [{"kind": "Project", "name": project, "spec": {}}, *owned]


def _repository_commands(images: Sequence[Image], stores: Mapping[str, StoreId]) -> Iterator[Command | RegionCommand]:
    repository = RepositoryName(images[0].repository)
    contents = dict.fromkeys(chain.from_iterable(image.blobs for image in images))
    blobs = tuple(BlobDescriptor(sha256(content), len(content)) for content in contents)
    for store in stores.values():
        yield RecordBlobs(repository, store, blobs)

    tagged = []
    for image in images:
        manifest = image.manifest
        digest = sha256(manifest)
        facts = parse_manifest(manifest, OCI_MANIFEST).facts
        yield PutManifest(repository, digest, len(manifest), manifest, facts, (Tag(image.tag),))
        tagged.append(TaggedImage(repository, Tag(image.tag), digest))

    for region in stores:
        yield RegionCommand(region, RecordReplicated(tuple(tagged)))
    yield from _scan_commands(repository, tagged)


def _scan_commands(repository: RepositoryName, images: Sequence[TaggedImage]) -> Iterator[Command]:
    """Yield the scans of a repository's images, which all have the same packages. One package is the repository's."""
    common = [f"pkg:deb/debian/library-{number}@1.0" for number in range(PACKAGES_PER_IMAGE - 1)]
    packages = (*common, f"pkg:golang/example.com/{repository}@1.0")
    body = msgspec.msgpack.encode(ScanResult(os="debian 12", engine="syft 1.44.0"))
    jobs = [Job(JobKind.SCAN, repository, image.digest) for image in images]

    yield AssignJobs(tuple((job, "") for job in jobs), JobPriority.PUSH)
    for job in jobs:
        yield FinishJob(job, body, packages)
