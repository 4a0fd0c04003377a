"""A rule with platforms plans, and protects from eviction, only the blobs that clients on those platforms need."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos.harness.images import CONFIG, build_index, digest_of
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, StoreId, Tag
from consensus.model.policy import ManifestSelectors, ReplicationPolicy, ReplicationRule
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.state.read.view import ReadTxn
from replication.placement import platforms, scan
from replication.placement.backlog import PlannedFetch, merge_fetches
from replication.placement.platforms import excluded_entries, parse_entries
from replication.placement.rules import RegionRequirement
from replication.placement.scan import PolicyScan, ScanCursor, required_parts
from tests.support.consensus.manifests import APP
from tests.support.consensus.state_node import StateNode
from tests.support.content import typed_digest
from tests.support.replication.platforms import attestation_entry, entry, image_of, media_type_of
from tests.support.seeds import examples

NO_LIMIT = 1 << 30


def rule(*wanted: str, name: str = "rule", **fields: Any) -> ReplicationRule:
    return ReplicationRule(name=name, repositories=("**",), regions=("us",), platforms=wanted, **fields)


class Registry:
    """A state in which each blob's content is its name, and the scan of the region us, which stores nothing."""

    def __init__(self, node: StateNode) -> None:
        self.node = node
        self.names: dict[Digest, str] = {}
        self.pushes: list[tuple[tuple[str, ...], set[str]]] = []
        self.rescans = 0
        self.follow(rule("linux/amd64"))

    def follow(self, *rules: ReplicationRule) -> None:
        """Start a scan of all manifests under these rules."""
        policy = ReplicationPolicy(rules=rules)
        self.scan = PolicyScan(policy, "us", lambda _: False, self._on_push, on_truncated=self._on_truncated)
        self.cursor = ScanCursor(1, self.node.state.applied, self.node.state.applied)
        self.fetches: list[PlannedFetch] = []

    def image(self, *blobs: str, tag: str = "", **fields: Any) -> bytes:
        for name in blobs:
            digest = typed_digest(name.encode())
            self.names[digest] = name
            self.node.apply(RecordBlobs(APP, StoreId("a" * 32), (BlobDescriptor(digest, len(name)),)))
        return self.put(image_of(*(name.encode() for name in blobs), **fields), tag)

    def index(self, *entries: dict[str, Any], tag: str = "", **fields: Any) -> bytes:
        return self.put(build_index(entries, **fields), tag)

    def two_platforms(self, tag: str = "v1") -> tuple[bytes, bytes, bytes]:
        """Push two images that share a layer, and their index."""
        amd = self.image("amd", "shared")
        arm = self.image("arm", "shared")
        return amd, arm, self.index(entry(amd, "linux/amd64"), entry(arm, "linux/arm64"), tag=tag)

    def put(self, content: bytes, tag: str = "") -> bytes:
        """Push a manifest, and scan it before anything else is pushed."""
        facts = parse_manifest(content, media_type_of(content)).facts
        tags = (Tag(tag),) if tag else ()
        command = PutManifest(APP, typed_digest(content), len(content), content, facts, tags, None, sparse=False)
        self.node.apply(command)
        assert self.node.views.read_blocking(lambda txn: txn.resolve(APP, command.digest))
        self.planned()
        return content

    def planned(self) -> set[str]:
        """Finish the scan, and return all blobs that it has planned so far."""
        while True:
            advance = partial(self.scan.advance, cursor=self.cursor, new_limit=NO_LIMIT, old_limit=NO_LIMIT)
            cursor, fetches = self.node.views.read_blocking(advance)
            self.fetches += fetches
            if cursor == self.cursor:
                return {self.names[fetch.digest] for fetch in self.fetches}
            self.cursor = cursor

    def required(self) -> set[str]:
        """Return the required blobs, on which the scan of new pushes, a full scan and eviction must agree."""
        protected = self.node.views.read_blocking(
            lambda txn: {name for digest, name in self.names.items() if self.scan.requires(txn, digest)}
        )
        assert self.planned() == protected

        rescan = Registry(self.node)
        rescan.names = self.names
        rescan.follow(*self.scan.policy.rules)
        assert rescan.planned() == protected
        return protected

    def _on_push(self, requirement: RegionRequirement, missing: list[PlannedFetch]) -> None:
        self.pushes.append((requirement.rules, {self.names[fetch.digest] for fetch in missing}))

    def _on_truncated(self) -> None:
        self.rescans += 1


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Registry]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield Registry(node)


@pytest.mark.parametrize(
    ("wanted", "offered", "selected"),
    [
        ("linux/amd64", "linux/amd64 linux/amd64/v3 linux/386 windows/amd64", "linux/amd64"),
        ("linux/amd64/v4", "linux/amd64 linux/amd64/v3", "linux/amd64/v3"),
        ("linux/arm64", "linux/arm64/v8 linux/aarch64 linux/arm/v7", "linux/arm64/v8 linux/aarch64"),
        ("linux/arm64/v8", "linux/arm64 linux/amd64", "linux/arm64"),
        ("linux/arm/v7", "linux/arm/v5 linux/arm/v6 linux/arm64", "linux/arm/v6"),
        ("linux/arm64 linux/s390x", "linux/arm linux/s390x linux/ppc64le", "linux/arm linux/s390x"),
        ("linux/arm/v6", "linux/arm/v7 linux/future", ""),
        ("linux/amd64", "/amd64 LINUX/X86_64 unknown/unknown linux/", "/amd64 LINUX/X86_64 unknown/unknown linux/"),
    ],
)
def test_best_match_of_each_platform_is_selected(wanted: str, offered: str, selected: str) -> None:
    index = build_index([entry(name.encode(), name) for name in offered.split()])
    excluded = excluded_entries(parse_entries(index), wanted.split())
    assert [name for name in offered.split() if digest_of(name.encode()) not in excluded] == selected.split()


def test_every_version_of_an_operating_system_is_selected() -> None:
    versions = [entry(version.encode(), "windows/amd64", **{"os.version": version}) for version in ("10.0.1", "10.0.2")]
    index = build_index([*versions, entry(b"linux", "linux/amd64")])
    assert excluded_entries(parse_entries(index), ["windows/amd64"]) == {digest_of(b"linux")}


def test_entry_that_is_listed_twice_is_needed_if_either_listing_is() -> None:
    arm = entry(b"both", "linux/arm64")
    for other in (entry(b"both", "linux/amd64"), entry(b"both"), attestation_entry(b"both", b"amd")):
        index = build_index([arm, other, entry(b"amd", "linux/amd64")])
        assert not excluded_entries(parse_entries(index), ["linux/amd64"])


@pytest.mark.parametrize("platform", [7, "linux/arm64", [], {"os": "linux", "architecture": ["arm64"]}])
def test_index_with_a_malformed_platform_is_not_filtered(platform: object) -> None:
    index = build_index([entry(b"arm", "linux/arm64"), entry(b"other") | {"platform": platform}])
    assert not excluded_entries(parse_entries(index), ["linux/amd64"])


def test_children_wait_for_their_index_and_a_shared_layer_is_required(registry: Registry) -> None:
    amd = registry.image("amd", "shared")
    arm = registry.image("arm", "shared")
    assert registry.required() == set()

    registry.index(entry(amd, "linux/amd64"), entry(arm, "linux/arm64"))
    assert registry.required() == {"amd", "shared"}
    assert registry.pushes == [(("rule",), {"amd", "shared"})]


def test_tagged_image_is_required_whatever_an_index_claims_and_after_its_tag_moves(registry: Registry) -> None:
    image = registry.image("single", tag="latest")
    registry.index(entry(image, "linux/arm64"), tag="disguise")
    assert registry.required() == {"single"}

    registry.image("next", tag="latest")
    assert registry.required() == {"single", "next"}


def test_second_index_cannot_take_an_image_out_of_a_rule(registry: Registry) -> None:
    amd, _, _ = registry.two_platforms()
    registry.index(entry(amd, "linux/s390x"), tag="disguise")
    assert registry.required() == {"amd", "shared"}


def test_tag_of_an_index_does_not_reach_an_image_that_the_index_excludes(registry: Registry) -> None:
    registry.follow(rule("linux/amd64", tags=("v*",)))
    _, arm, _ = registry.two_platforms("v1")
    registry.index(entry(arm, "linux/amd64"), tag="unreleased")
    assert registry.required() == {"amd", "shared"}


def test_nested_indexes_are_filtered_at_every_level(registry: Registry) -> None:
    registry.follow(rule("linux/amd64", tags=("v*",)))
    _, _, inner = registry.two_platforms(tag="")
    for_arm = registry.index(entry(registry.image("below arm")))
    registry.index(entry(inner), entry(for_arm, "linux/arm64"), entry(registry.image("chart")), tag="v1")
    assert registry.required() == {"amd", "shared", "chart"}


@pytest.mark.parametrize("is_late", [False, True])
def test_referrers_follow_their_subjects(registry: Registry, is_late: bool) -> None:
    amd = registry.image("amd")
    arm = registry.image("arm")
    index = build_index([entry(amd, "linux/amd64"), entry(arm, "linux/arm64")])
    if is_late:
        registry.put(index, "v1")

    sbom = registry.image("amd sbom", subject=entry(amd))
    registry.image("sbom signature", subject=entry(sbom))
    registry.image("index signature", subject=entry(index))
    registry.image("arm sbom", subject=entry(arm))
    registry.index(entry(registry.image("arm bundle")), subject=entry(arm))
    registry.put(index, "v1")
    assert registry.required() == {"amd", "amd sbom", "sbom signature", "index signature"}


def test_attestations_follow_the_images_that_they_describe(registry: Registry) -> None:
    amd = registry.image("amd")
    arm = registry.image("arm")
    registry.index(
        attestation_entry(registry.image("arm provenance"), arm),
        entry(amd, "linux/amd64"),
        entry(arm, "linux/arm64"),
        attestation_entry(registry.image("amd provenance"), amd),
        entry(registry.image("without annotation"), "unknown/unknown"),
    )
    assert registry.required() == {"amd", "amd provenance", "without annotation"}


def test_priority_and_deadline_cover_only_the_platforms_of_their_rule(registry: Registry) -> None:
    urgent = rule("linux/amd64", name="urgent", priority=5, deadline_seconds=60)
    registry.follow(urgent, rule(name="all", tags=("v1",)))
    registry.two_platforms()
    assert registry.pushes == [(("urgent",), {"amd", "shared"}), (("all",), {"amd", "arm", "shared"})]

    fetches = merge_fetches(registry.fetches)
    urgency = {registry.names[fetch.digest]: (fetch.priority, fetch.due_ms is not None) for fetch in fetches}
    assert urgency == {"amd": (5, True), "shared": (5, True), "arm": (0, False)}


def test_index_without_the_platform_does_not_count_towards_an_slo(registry: Registry) -> None:
    registry.follow(rule("linux/s390x"))
    registry.two_platforms()
    assert (registry.required(), registry.pushes) == (set(), [])


@pytest.mark.parametrize(
    ("only_images", "required"),
    [
        (rule("linux/amd64", types=(CONFIG,)), {"amd", "shared"}),
        (rule(tags=("v*",), types=(CONFIG,)), {"amd", "arm", "shared"}),
    ],
)
def test_new_index_requires_the_children_that_have_the_type_of_a_rule(
    registry: Registry, only_images: ReplicationRule, required: set[str]
) -> None:
    registry.follow(only_images)
    registry.two_platforms()
    assert (registry.required(), registry.rescans) == (required, 0)


def test_many_children_cannot_restart_the_scan_of_all_projects(
    registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "MAX_DESCENDANTS", 1)
    only_images = rule("linux/amd64", "linux/arm64", types=(CONFIG,))
    registry.follow(only_images)
    registry.two_platforms()
    assert (len(registry.pushes), registry.rescans) == (1, 0)

    registry.follow(only_images)  # This is the periodic scan.
    assert registry.planned() == {"amd", "arm", "shared"}


@pytest.mark.e2e
@pytest.mark.parametrize("wanted", [(), ("linux/amd64", "linux/arm64", "linux/s390x")], ids=["tags", "platforms"])
def test_push_reads_a_bounded_number_of_indexes_that_share_its_children(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, wanted: tuple[str, ...]
) -> None:
    entries = [entry(registry.image(f"child {number}")) for number in range(20)]
    for number in range(30):
        registry.index(*entries, annotations={"number": str(number)})
    rules = [rule(platform, name=f"rule-{number}", types=("none/*",)) for number, platform in enumerate(wanted)]
    registry.follow(*rules or [rule(tags=("v*",), types=("none/*",))])
    registry.planned()

    read_manifests = []
    related_manifests = ReadTxn.related_manifests

    def counting(*arguments: Any) -> list[ManifestSelectors]:
        related = related_manifests(*arguments)
        read_manifests.extend(related)
        return related

    monkeypatch.setattr(ReadTxn, "related_manifests", counting)
    monkeypatch.setattr(platforms, "MAX_STEPS", 50)
    registry.index(*entries, tag="v1")
    assert len(read_manifests) < 3 * platforms.MAX_STEPS


@pytest.mark.parametrize("limit", ["MAX_STEPS", "MAX_INDEX_BYTES"])
def test_rule_covers_all_platforms_beyond_a_limit(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(platforms, limit, 4)
    registry.two_platforms()
    assert registry.required() == {"amd", "arm", "shared"}


def test_required_part_is_the_union_of_the_rules_of_a_region(registry: Registry) -> None:
    images = [entry(registry.image(name), f"linux/{name}") for name in ("amd64", "arm64", "s390x")]
    index = registry.index(*images, tag="v1")
    registry.image("signature", subject=entry(index))

    def parts(*rules: ReplicationRule) -> dict[str, scan.RequiredPart]:
        policy = ReplicationPolicy(rules=rules)
        return registry.node.views.read_blocking(lambda txn: required_parts(txn, policy, APP, typed_digest(index)))

    part = parts(rule("linux/amd64"), rule("linux/arm64", name="arm"), rule(name="unmatched", tags=("v2",)))["us"]
    assert part.platforms == ("linux/amd64", "linux/arm64")
    assert {registry.names[digest] for digest in part.pulled} == {"amd64", "arm64"}
    assert {registry.names[digest] for digest in part.blobs} == {"amd64", "arm64", "signature"}
    assert parts(rule("linux/amd64"), rule(name="all")) == {}


PLATFORMS = ("linux/amd64", "linux/arm64", "linux/arm/v7")
RULES = st.builds(
    partial(ReplicationRule, repositories=("**",), regions=("us",)),
    name=st.sampled_from("ab"),
    platforms=st.lists(st.sampled_from(PLATFORMS), max_size=2).map(tuple),
    tags=st.sampled_from([(), ("v*",)]),
    types=st.sampled_from([(), (), (CONFIG,), ("*/*.index.*",)]),
)


@settings(max_examples=examples(40))
@given(st.lists(RULES, min_size=1, unique_by=lambda drawn: drawn.name), st.data())
def test_scans_and_eviction_agree_on_any_graph(rules: list[ReplicationRule], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as directory, closing(StateNode(Path(directory) / "state")) as node:
        registry = Registry(node)
        registry.follow(*rules)
        manifests = [registry.image("first")]
        for number in range(data.draw(st.integers(1, 8))):
            earlier = st.sampled_from(list(manifests))
            fields: dict[str, Any] = {"tag": data.draw(st.sampled_from(["", "", f"v{number}", f"ci{number}"]))}
            if data.draw(st.integers(0, 3)) == 0:
                fields["subject"] = entry(data.draw(earlier))

            plain_entries = st.builds(entry, earlier, st.sampled_from(["", *PLATFORMS]))
            entries = data.draw(st.lists(plain_entries | st.builds(attestation_entry, earlier, earlier), max_size=3))
            manifests.append(registry.index(*entries, **fields) if entries else registry.image(f"{number}", **fields))
        registry.required()


def test_push_with_too_many_manifests_causes_a_rescan_and_meets_no_slo(
    registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.placement.scan.MAX_BLOBS", 2)
    registry.follow(ReplicationRule(name="all", repositories=("**",), regions=("us",)))
    image = registry.image("layer")
    inner = registry.index(entry(image))
    registry.pushes.clear()
    registry.index(entry(inner), tag="v1")
    assert (registry.rescans, registry.pushes) == (1, [])
