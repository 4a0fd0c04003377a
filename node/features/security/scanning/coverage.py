"""The gaps in a report or a search, and the age of the advisories of each ecosystem.

Staleness is computed for each request and is never stored, so a wrong clock has no effect once it is corrected.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Literal, NamedTuple

import msgspec

from consensus.state.commands.scans import FEED_KIND
from consensus.state.read.resources import list_resources
from consensus.state.read.rows import ResourceRows
from consensus.state.read.scans import MatchedFeeds, matched_feeds
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from consensus.version import MAX_CLUSTER_VERSION
from node.cluster.settings import current_settings
from node.features.security.inspection.advisories.lookup import THIRD_PARTY, ecosystem_of, needed_feeds
from node.features.security.inspection.model import MATCH_REVISION
from node.schemas.base import Schema
from node.units import format_duration

TASK_KIND = "AdvisoryTask"
MAX_GAPS = 50  # For each reason.

GapReason = Literal[
    "no_feed", "stale_feed", "not_scanned", "scan_failed", "not_matched", "unknown_content", "third_party", "unknown_id"
]
NOT_COVERED_REASONS = ("no_feed", "unknown_content")  # The gaps to which `not_covered` refers in reports and policies.


class CoverageGap(Schema, frozen=True):
    """Something that a report or a search does not cover.

    Attributes:
        reason: "no_feed" or "stale_feed" if advisories are missing or too old. "not_scanned", "scan_failed" or
            "not_matched" if work is incomplete. "unknown_content" for files, packages and versions that cannot be
            judged. "third_party" for programs without a package manager and packages of other vendors, which no
            feed describes. "unknown_id" if the feeds do not have the id that a search asks for.
        detail: A sentence for people.
        ecosystem: The ecosystem whose advisories are missing or too old, such as PyPI or Debian:12, or "".
    """

    reason: GapReason
    detail: str
    ecosystem: str = ""


NOT_MATCHED = CoverageGap("not_matched", "packages have not been matched against the newest advisories yet")


class _StoredContent(msgspec.Struct):
    parts: tuple[str, ...]
    newest_ms: dict[str, int] = {}


class _StoredFeed(msgspec.Struct):
    """The fields that this module needs of `advisories.feeds.Feed`, whose feature depends on this one."""

    content: _StoredContent
    manifest: str
    time_ms: int
    is_synced: bool = False


class _StoredTask(msgspec.Struct):
    """The fields that this module needs of `advisories.feeds.AdvisoryTask`."""

    synced_ms: int = 0


class FeedTimes(NamedTuple):
    """The parts of the OSV feeds, smallest feed first, and the Unix times at which each ecosystem's were current."""

    parts: tuple[str, ...]
    current_ms: dict[str, list[int]]


def _decode_feeds(rows: ResourceRows) -> FeedTimes:
    """A synced feed was current at its last successful sync, and an imported one when its newest record changed."""
    tasks = {name: msgspec.json.decode(spec, type=_StoredTask) for kind, name, spec in rows if kind == TASK_KIND}
    feeds = {name: msgspec.json.decode(spec, type=_StoredFeed) for kind, name, spec in rows if kind == FEED_KIND}

    parts: list[str] = []
    current_ms: dict[str, list[int]] = {}
    for name, feed in sorted(feeds.items(), key=lambda item: len(item[1].content.parts)):
        if feed.content.newest_ms:
            parts += feed.content.parts

        task = tasks.get(name, _StoredTask())
        for ecosystem, newest_ms in feed.content.newest_ms.items():
            known_ms = task.synced_ms if feed.is_synced else newest_ms
            current_ms.setdefault(ecosystem, []).append(known_ms or feed.time_ms)
    return FeedTimes(tuple(parts), current_ms)


def feed_times(txn: ReadTxn) -> FeedTimes:
    """Return the times of the current feeds."""
    return txn.compiled((FEED_KIND, TASK_KIND), _decode_feeds)


def matching_digest(feed_manifests: list[str], cluster_version: int) -> str:
    """Return the digest of all that matches depend on, or "" without feeds. The oldest feed comes first.

    It includes the cluster version, because a leader of the older release may have matched packages during an upgrade.
    """
    if not feed_manifests:
        return ""
    inputs = [str(MATCH_REVISION), str(cluster_version), *feed_manifests]
    return f"sha256:{sha256(' '.join(inputs).encode()).hexdigest()}"


def are_matched(txn: ReadTxn) -> bool:
    """Return whether a pass has matched all packages against the current feeds."""
    matched = matched_feeds(txn)
    version = txn.kind_mod_index(FEED_KIND)
    if txn.cluster_version < MAX_CLUSTER_VERSION:  # The leader may run the older release, with another digest.
        return matched.version == version

    feeds = sorted(list_resources(txn, FEED_KIND), key=lambda feed: feed.version)
    manifests = [msgspec.json.decode(feed.spec, type=_StoredFeed).manifest for feed in feeds]
    return matched == MatchedFeeds(version, matching_digest(manifests, txn.cluster_version))


def advisory_ages(txn: ReadTxn) -> dict[str, float]:
    """Return the age in seconds of each ecosystem's freshest feed. It is infinite if all are dated in the future."""
    times = feed_times(txn).current_ms
    return {ecosystem: min(map(clock.age_ms, times[ecosystem])) / 1000 for ecosystem in sorted(times)}


def stale_feeds(txn: ReadTxn) -> dict[str, CoverageGap]:
    """Return a gap for each ecosystem whose advisories are older than `scan.max_advisory_age`."""
    max_age_seconds = current_settings(txn).scan.max_advisory_age_seconds
    gaps = {}
    for ecosystem, age_seconds in advisory_ages(txn).items():
        if age_seconds > max_age_seconds:
            detail = f"the advisories for {ecosystem} are stale: {_describe_age(age_seconds, max_age_seconds)}"
            gaps[ecosystem] = CoverageGap("stale_feed", detail, ecosystem)
    return gaps


def _describe_age(age_seconds: float, max_age_seconds: int) -> str:
    if math.isinf(age_seconds):
        return "they are dated in the future, so a clock is or was wrong"
    return f"they are {format_duration(age_seconds)} old, and the limit is {format_duration(max_age_seconds)}"


def feed_gaps(txn: ReadTxn, package_urls: Iterable[str]) -> Iterator[CoverageGap]:
    """Yield the reasons why the matches of these packages may be out of date."""
    ecosystems = {label for ecosystem in set(map(ecosystem_of, package_urls)) for label in needed_feeds(ecosystem)}
    for ecosystem, gap in stale_feeds(txn).items():
        if ecosystem in ecosystems:
            yield gap

    if ecosystems and matched_feeds(txn).version != txn.kind_mod_index(FEED_KIND):
        yield NOT_MATCHED


def unlisted_packages_gap(scanner: str) -> CoverageGap:
    """Return the gap in any list of the packages of an image that an external scanner scans."""
    return CoverageGap("unknown_content", f"ExternalScanner {scanner} reports only findings, and lists no packages")


def package_gap(package_url: str, not_covered: str) -> CoverageGap:
    """Return the gap for a package whose `PackageMatches` have this `not_covered`."""
    if not_covered.startswith(("no advisories ", "the feeds have only old advisories ")):
        named = [label for label in needed_feeds(ecosystem_of(package_url)) if label in not_covered]
        return CoverageGap("no_feed", not_covered, named[-1] if named else ecosystem_of(package_url))
    if not_covered.startswith(THIRD_PARTY):
        return CoverageGap("third_party", not_covered)
    return CoverageGap("unknown_content", not_covered)


def limit_gaps(gaps: Iterable[CoverageGap]) -> tuple[CoverageGap, ...]:
    """Return the distinct gaps, grouped by reason. The limit applies to each reason, so that none is left out."""
    by_reason: dict[GapReason, list[CoverageGap]] = {}
    for gap in dict.fromkeys(gaps):
        by_reason.setdefault(gap.reason, []).append(gap)

    kept = []
    for group in by_reason.values():
        kept += group[:MAX_GAPS]
    return tuple(kept)
