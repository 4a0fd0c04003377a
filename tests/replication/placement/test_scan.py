"""Tests for the policy scan, which follows the log to find the blobs that a region needs."""

from __future__ import annotations

import tempfile
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.log.port import Entry
from consensus.model.manifest import OCI_INDEX, OCI_MANIFEST, ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.policy import ReplicationPolicy, ReplicationRule, ResidencyRule
from consensus.state.commands.blobs import BlobDescriptor, MountBlob, RecordBlobs
from consensus.state.commands.codec import split_manifest
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import StateMachine
from consensus.state.read.view import ReadTxn, StateReader
from replication.placement import scan as scan_module
from replication.placement.scan import PolicyScan, ScanCursor, is_allowed, placement_of
from tests.support.consensus.manifests import APP, apply_image
from tests.support.consensus.policies import policies
from tests.support.consensus.state_node import StateNode, put, record
from tests.support.consensus.strategies import BLOBS, logs
from tests.support.content import numbered_digest, typed_digest
from tests.support.gateway.policy import replace_policy
from tests.support.seeds import examples

pytestmark = pytest.mark.e2e

NO_LIMIT = 1 << 30
R = RepositoryName("r")
TAGGED = ReplicationPolicy(
    rules=(ReplicationRule(name="releases", repositories=("**",), tags=("v*",), regions=("us",)),)
)


def required_blobs(txn: ReadTxn, policy: ReplicationPolicy, region: str) -> set[Digest]:
    """Return the blobs that the region needs, computed directly from the placement of every manifest."""
    result = set()
    for pushed in txn.pushed_manifests(0, txn.applied, 1000):
        if region in placement_of(txn, policy, pushed.repository, pushed.digest).requirements:
            view = txn.manifest(pushed.repository, pushed.digest)
            assert view
            blob_rows = txn.unobserved_rows(
                "SELECT b.digest FROM manifest_blobs n JOIN blobs b ON b.id = n.blob"
                " JOIN contents c ON c.id = n.content JOIN repositories r ON r.id = n.repository"
                " WHERE c.digest = ? AND r.name = ?",
                pushed.digest.packed,
                str(pushed.repository),
            )
            result |= {Digest.from_bytes(packed) for (packed,) in blob_rows}
    return result


@settings(max_examples=examples(60))
@given(logs(), policies(), st.data())
def test_incremental_scan_finds_every_required_blob(
    entries: list[Entry], policy: ReplicationPolicy, data: st.DataObject
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "state"
        with closing(StateMachine.open(path, "cluster")) as state, closing(StateReader(path)) as reader:
            begin = data.draw(st.integers(0, len(entries)))
            state.apply(entries[:begin])
            scan, planned = PolicyScan(policy, "us", lambda _: False), set[Digest]()
            cursor = ScanCursor(1, begin, begin)
            for entry in [*entries[begin:], None, None, None]:
                if entry:
                    state.apply([entry])
                if entry is None or data.draw(st.booleans()):
                    advance = partial(scan.advance, cursor=cursor, new_limit=NO_LIMIT, old_limit=NO_LIMIT)
                    before, (cursor, fetches) = cursor, reader.read_blocking(advance)
                    planned |= {fetch.digest for fetch in fetches}
            assert (cursor, fetches) == (before, [])
            assert planned >= reader.read_blocking(lambda txn: required_blobs(txn, policy, "us"))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as state_node:
        yield state_node


class Scanner:
    """Runs the policy scan for the region us, starting at the current log index."""

    def __init__(self, node: StateNode, policy: ReplicationPolicy = TAGGED) -> None:
        self._reader = node.views
        self._scan = PolicyScan(policy, "us", lambda _: False)
        self._cursor = ScanCursor(1, node.state.applied, node.state.applied)

    def advance(self, new_limit: int = NO_LIMIT, old_limit: int = NO_LIMIT) -> set[Digest]:
        self._cursor, fetches = self._reader.read_blocking(
            lambda txn: self._scan.advance(txn, self._cursor, new_limit=new_limit, old_limit=old_limit)
        )
        return {fetch.digest for fetch in fetches}


def test_tagging_index_requires_its_images_and_signatures(node: StateNode) -> None:
    """`layered` is a child of the index and has two blobs. Its signature has a third."""
    scanner = Scanner(node)
    node.apply(record())
    node.apply(put(b"plain"))
    node.apply(put(b"layered"))
    node.apply(put(b"signature"))
    node.apply(put(b"index", "main"))
    assert scanner.advance() == set()
    node.apply(put(b"index", "v1"))
    assert scanner.advance() == {blob.digest for blob in BLOBS[:3]}
    assert scanner.advance() == set()


def test_new_signature_follows_placement_of_its_image(node: StateNode) -> None:
    node.apply(record())
    node.apply(put(b"plain"))
    node.apply(put(b"layered"))
    node.apply(put(b"index", "v1"))
    scanner = Scanner(node)
    node.apply(put(b"signature"))  # Its subject is required only through the parent index.
    assert scanner.advance() == {blob.digest for blob in BLOBS[:3]}


def test_new_manifests_are_scanned_before_old_within_limits(node: StateNode) -> None:
    node.apply(record())
    node.apply(put(b"layered", "v1"))
    scanner = Scanner(node)
    node.apply(put(b"signature", "v2"))
    assert scanner.advance(new_limit=0, old_limit=0) == set()
    assert scanner.advance(old_limit=0) == {BLOBS[2].digest}
    assert scanner.advance(old_limit=0) == set()
    assert scanner.advance() == {blob.digest for blob in BLOBS[:3]}


def test_old_manifests_are_scanned_by_descending_priority(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scan reads one manifest at a time, newest first, and makes one pass for each priority."""
    monkeypatch.setattr(scan_module, "BATCH_SIZE", 1)
    node.apply(record())
    node.apply(put(b"signature", "urgent"))
    node.apply(put(b"layered", "v1"))
    urgent = ReplicationRule(name="urgent", repositories=("**",), tags=("urgent",), regions=("us",), priority=5)
    elsewhere = ReplicationRule(name="elsewhere", repositories=("**",), regions=("eu",), priority=9)
    scanner = Scanner(node, ReplicationPolicy(rules=(*TAGGED.rules, urgent, elsewhere)))
    batches = [blobs for _ in range(8) if (blobs := scanner.advance())]
    signature = {BLOBS[2].digest}  # The signature is also required through its subject.
    assert batches == [signature, {blob.digest for blob in BLOBS[:3]}, signature]


def test_requires_reports_blobs_of_required_images(node: StateNode) -> None:
    node.apply(record())
    node.apply(put(b"layered"))
    result = PolicyScan(TAGGED, "us", lambda _: False)

    def required(region: str = "us") -> list[bool]:
        regional_scan = replace(result, region=region)
        return node.views.read_blocking(lambda txn: [regional_scan.requires(txn, blob.digest) for blob in BLOBS[:3]])

    assert required() == [False] * 3
    node.apply(put(b"index", "v1"))
    assert required() == [True, True, False]
    assert required("eu") == [False] * 3


@pytest.mark.parametrize("selector", ["tags", "types"])
def test_placement_does_not_load_parent_indexes_into_memory(node: StateNode, selector: str) -> None:
    by_type = ReplicationRule(name="indexes", repositories=("**",), types=(OCI_INDEX,), regions=("us",))
    policy = TAGGED if selector == "tags" else ReplicationPolicy(rules=(by_type,))
    node.apply(put(b"plain"))
    facts = ManifestFacts(OCI_INDEX, None, None, (), (typed_digest(b"plain"),), ())
    for number in range(60):
        content = b"%02d" % number * 50_000
        tag = Tag(f"v{number}")
        node.apply(PutManifest(R, typed_digest(content), len(content), content, facts, (tag,), None, sparse=True))
    tracemalloc.start()
    try:
        result = node.views.read_blocking(lambda txn: placement_of(txn, policy, R, typed_digest(b"plain")))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    assert {*result.requirements} == {"us"}


@pytest.mark.parametrize(("pattern", "regions"), [("application/x", {"us"}), ("application/y", set())])
def test_rule_matches_artifact_type_of_manifest_without_subject(
    node: StateNode, pattern: str, regions: set[str]
) -> None:
    policy = ReplicationPolicy(
        rules=(ReplicationRule(name="x", repositories=("**",), types=(pattern,), regions=("us",)),)
    )
    digest = apply_image(node, b"the config has the type application/x")
    assert {*node.views.read_blocking(lambda txn: placement_of(txn, policy, APP, digest)).requirements} == regions


def test_blob_is_allowed_if_any_of_its_repositories_allows_it(node: StateNode) -> None:
    node.apply(record())
    blob = BLOBS[0].digest
    residency_rules = tuple(ResidencyRule(repositories=(name,), denied_regions=("ap",)) for name in ("r", "s"))

    def allowed(region: str) -> bool:
        return node.views.read_blocking(lambda txn: is_allowed(txn, region, blob))

    assert allowed("ap")
    node.apply(replace_policy(node.views, ReplicationPolicy(residency=residency_rules)))
    assert (allowed("ap"), allowed("eu")) == (False, True)
    node.apply(MountBlob(RepositoryName("s"), blob, R))
    assert not allowed("ap")
    node.apply(MountBlob(RepositoryName("t"), blob, R))
    assert allowed("ap")
    assert node.views.read_blocking(lambda txn: is_allowed(txn, "eu", typed_digest(b"never")))


def test_residency_check_tries_few_repositories_first(node: StateNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """A base layer can be in thousands of repositories, and the check runs for every MiB of it."""
    node.apply(record())
    for name in ("s", "t"):
        node.apply(MountBlob(RepositoryName(name), BLOBS[0].digest, R))
    monkeypatch.setattr(scan_module, "FIRST_REPOSITORIES", 1)

    def allowed(denied_repository: str) -> bool:
        rule = ResidencyRule(repositories=(denied_repository,), denied_regions=("ap",))
        node.apply(replace_policy(node.views, ReplicationPolicy(residency=(rule,))))
        return node.views.read_blocking(lambda txn: is_allowed(txn, "ap", BLOBS[0].digest))

    assert allowed("r")  # The other repositories allow the blob.
    monkeypatch.setattr(scan_module, "MAX_REPOSITORIES", 0)
    assert allowed("s")
    assert not allowed("r")


def test_all_blobs_of_a_large_image_are_planned(node: StateNode) -> None:
    scanner, blobs = Scanner(node), tuple(map(numbered_digest, range(12_000)))
    for start in range(0, len(blobs), 3000):
        node.apply(RecordBlobs(R, StoreId("a" * 32), tuple(BlobDescriptor(each, 1) for each in blobs[start:][:3000])))
    facts = ManifestFacts(OCI_MANIFEST, None, None, blobs, (), ())
    for command in split_manifest(PutManifest(R, typed_digest(b"x"), 1, b"x", facts, (Tag("v1"),))):
        node.apply(command)
    assert scanner.advance() == {*blobs}
