"""Fills a standalone node with projects, rules, scanned images, referrers, advisories and mirrors."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from bench.harness.console_pages import project_documents
from bench.harness.state import sha256
from bench.standalone.events import EventWorkload, fill
from chaos.harness import access, images
from chaos.harness.images import build_index, build_manifest, descriptor_of
from chaos.harness.node import NodeProcess
from consensus.model.manifest import parse_manifest
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.state.commands.scans import AssignJobs, FinishJob, Job, JobKind, JobPriority
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.features.security.inspection.model import Claim, Verification
from node.features.security.scanning.results import CheckedContent, ContentStatus, ScanResult, SignatureResult
from node.features.security.scanning.settings import ScanSettings
from node.features.security.scanning.signatures import SignerSet, claims_by_subject

REGION = "eu"
PROJECT = "ci"
BUILDS = "ci/builds"  # It has the many tags, from `build-0` on.
APP = "ci/app"  # Its tag `v1` has the many layers and referrers, `v0` has neither, and `all` has the many platforms.
VULNERABILITY = "CVE-2030-1000"
EXCEPTION = {"vulnerabilities": [VULNERABILITY], "owner": "ci", "reason": "unused", "expires": "2099-01-01T00:00:00Z"}
PACKAGES_PER_IMAGE = 20
DOCUMENTS_PER_REQUEST = 500

_BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_REPORT = "application/sarif+json"
_EMPTY_CONFIG = "application/vnd.oci.empty.v1+json"

Document = dict[str, Any]


class Size(NamedTuple):
    """The numbers of items on a node. The defaults are the usual size. `rules` is the number of each kind."""

    projects: int = 20
    repositories: int = 200
    rules: int = 10
    tags: int = 500
    referrers: int = 100
    platforms: int = 8
    layers: int = 10
    advisories: int = 100
    mirrors: int = 3

    def scaled(self, factor: float) -> Size:
        """Return the size with every number multiplied, but at least 2."""
        return Size(*(max(2, round(number * factor)) for number in self))


def fill_node(node: NodeProcess, size: Size) -> None:
    """Add the resources and the images to a running node, which is stopped afterwards."""
    node.change_settings(scan={"repositories": []})  # The results are written directly, so no scanner is needed.
    documents = [*_projects(size), *_rules(size), *_integrations(size, f"http://{node.address}")]
    for start in range(0, len(documents), DOCUMENTS_PER_REQUEST):
        access.apply(node, *documents[start : start + DOCUMENTS_PER_REQUEST])
    node.stop()

    with closing(StateReader(node.data_dir / "state")) as state:
        trust = state.read_blocking(lambda txn: ScanSettings(txn).trust)
    fill(node.data_dir, _Images(size.repositories + size.tags, clock.wall_ms(), size, node.data_dir, trust))


def write_advisories(file: Path, size: Size) -> None:
    """Write an export of OSV with one advisory for each package that the images have."""
    with zipfile.ZipFile(file, "w") as archive:
        for number in range(size.advisories):
            versions = {"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": "1.0" if number % 5 else "2.0"}]}
            record = {
                "id": f"CVE-2030-{1000 + number}",
                "modified": "2030-01-01T00:00:00Z",
                "affected": [{"package": {"ecosystem": "PyPI", "name": f"library{number}"}, "ranges": [versions]}],
                "severity": [{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:L/I:N/A:N"}],
            }
            archive.writestr(f"{number}.json", json.dumps(record))


def _projects(size: Size) -> Iterator[Document]:
    """The project of BUILDS has no retention policy, because it would keep all of the new images."""
    own = project_documents(PROJECT, [REGION], has_webhook=False)
    yield from (document for document in own if document["kind"] != "RetentionPolicy")
    for number in range(size.projects):
        yield from project_documents(f"team-{number}", [REGION], has_webhook=False)


def _rules(size: Size) -> Iterator[Document]:
    """Yield cluster-wide rules whose globs start with a wildcard, and a policy that verifies the signatures."""
    specs: dict[str, Document] = {
        "ReplicationRule": {"regions": [REGION]},
        "ResidencyRule": {"denied_regions": ["us"]},
        "DurabilityRule": {"copies": 1},
        "TagRule": {"immutable": ["release-*"]},
        "RetentionPolicy": {"keep_last": 10, "interval": "0s"},
        "AdmissionPolicy": {"mode": "warn", "vulnerabilities": {}},
        "VulnerabilityException": EXCEPTION,
        "RoleBinding": {"subjects": ["group:developers"], "role": "reader"},
    }
    for number in range(size.rules):
        for kind, spec in specs.items():
            yield {"kind": kind, "name": f"rule-{number}", "spec": spec | {"repositories": [f"**/svc{number}-*"]}}

    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    signers = {"public_keys": [key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()]}
    signed = {"repositories": [f"{PROJECT}/**"], "mode": "warn", "require_signature": signers}
    yield {"kind": "AdmissionPolicy", "name": "signed", "spec": signed}

    cleanup = {"repositories": [BUILDS], "keep_last": size.tags // 5 + 1, "interval": "0s"}
    yield {"kind": "RetentionPolicy", "name": "builds", "spec": cleanup}


def _integrations(size: Size, own_url: str) -> Iterator[Document]:
    """Yield a webhook and the mirrors. They are paused, so that they use no CPU time during other operations."""
    webhook = {"url": own_url, "events": ["tag.*"], "paused": True}
    yield {"kind": "Webhook", "project": PROJECT, "name": "main", "spec": webhook}
    for number in range(size.mirrors):
        spec = {"url": own_url, "repositories": [f"team-{number}/**"], "prefix": f"copy-{number}", "paused": True}
        yield {"kind": "Mirror", "name": f"mirror-{number}", "spec": spec}


@dataclass(frozen=True, slots=True)
class _Images(EventWorkload):
    """The commands that push, scan and verify all images. Iterating over them writes the blobs into `data_dir`."""

    size: Size
    data_dir: Path
    trust: SignerSet

    def commands(self, store: StoreId) -> Iterator[tuple[int, Command]]:
        return ((self.time_ms(0), command) for command in self._commands(store))

    def _commands(self, store: StoreId) -> Iterator[Command]:
        size = self.size
        for number in range(size.repositories):
            repository = f"team-{number % size.projects}/svc{number % size.rules}-{number}"
            yield from self._image(store, repository, "v1", number)
        for number in range(size.tags):
            yield from self._image(store, BUILDS, f"build-{number}", number)

        yield from self._image(store, APP, "v0", 1)
        yield from self._image(store, APP, "v1", 0, layers=size.layers)
        subject = _image_manifest(_image_blobs(APP, "v1", 0, size.layers))
        for number in range(size.referrers):
            yield from self._referrer(store, subject, number)

        entries = []
        for number in range(size.platforms):
            yield from self._image(store, APP, "", number)
            entry = descriptor_of(_image_manifest(_image_blobs(APP, "", number, 1)), images.IMAGE_MANIFEST)
            entries.append(entry | {"platform": {"os": "linux", "architecture": f"cpu{number}"}})
        yield _put_manifest(APP, build_index(entries), "all", images.IMAGE_INDEX)

    def _image(self, store: StoreId, repository: str, tag: str, number: int, layers: int = 1) -> Iterator[Command]:
        blobs = _image_blobs(repository, tag, number, layers)
        manifest = _put_manifest(repository, _image_manifest(blobs), tag)
        yield self._store_blobs(store, repository, blobs)
        yield manifest

        first = number * PACKAGES_PER_IMAGE
        libraries = {(first + offset) % self.size.advisories for offset in range(PACKAGES_PER_IMAGE)}
        packages = tuple(f"pkg:pypi/library{library}@1.0" for library in sorted(libraries))
        job = Job(JobKind.SCAN, manifest.repository, manifest.digest)
        yield AssignJobs(((job, ""),), JobPriority.PUSH)
        yield FinishJob(job, msgspec.msgpack.encode(ScanResult(engine="syft 1.0.0")), packages)

    def _referrer(self, store: StoreId, subject: bytes, number: int) -> Iterator[Command]:
        """Every second referrer is a verified signature, and the others are reports."""
        media_type = _REPORT if number % 2 else _BUNDLE
        layer = b'{"number":%d}' % number
        content = build_manifest(
            descriptor_of(b"{}", _EMPTY_CONFIG),
            [descriptor_of(layer, media_type)],
            artifactType=media_type,
            subject=descriptor_of(subject, images.IMAGE_MANIFEST),
        )
        manifest = _put_manifest(APP, content, "")
        yield self._store_blobs(store, APP, [b"{}", layer])
        yield manifest

        claim = Claim("signature", "sigstore-bundle", (str(sha256(subject)),), tuple(self.trust.ids), "the key")
        verification = Verification(claims=(claim,) if media_type == _BUNDLE else ())
        result = SignatureResult(self.trust.fingerprint, verification, CheckedContent(ContentStatus.AS_DECLARED))
        job = Job(JobKind.SIGNATURE, manifest.repository, manifest.digest)
        yield AssignJobs(((job, ""),), JobPriority.PUSH)
        yield FinishJob(job, msgspec.msgpack.encode(result), claims=claims_by_subject(result))

    def _store_blobs(self, store: StoreId, repository: str, blobs: Sequence[bytes]) -> RecordBlobs:
        descriptors = []
        for content in blobs:
            digest = sha256(content)
            file = self.data_dir / "blobs/sha256" / digest.hex[:2] / digest.hex
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
            descriptors.append(BlobDescriptor(digest, len(content)))
        return RecordBlobs(RepositoryName(repository), store, tuple(descriptors))


def _image_blobs(repository: str, tag: str, number: int, layers: int) -> list[bytes]:
    """Return a config that all images share, and the layers of one image."""
    config = b'{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}'
    return [config, *(f"{repository} {tag} {number} {layer}".encode() for layer in range(layers))]


def _image_manifest(blobs: Sequence[bytes]) -> bytes:
    config, *layers = blobs
    return build_manifest(
        descriptor_of(config, images.CONFIG), [descriptor_of(layer, images.LAYER) for layer in layers]
    )


def _put_manifest(repository: str, content: bytes, tag: str, media_type: str = images.IMAGE_MANIFEST) -> PutManifest:
    facts = parse_manifest(content, media_type).facts
    tags = (Tag(tag),) if tag else ()
    return PutManifest(RepositoryName(repository), sha256(content), len(content), content, facts, tags)
