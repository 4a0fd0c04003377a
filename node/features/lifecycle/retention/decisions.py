"""The decision which tags and manifests of one repository the retention policies remove, with a reason for each.

Everything here is a pure function of its arguments.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass

from consensus.model import globs
from consensus.model.names import Digest
from consensus.model.rules import Version, parse_version
from consensus.model.tag_order import Rank, TagAge, natural_key, rank_tags
from node.features.lifecycle.retention.graph import ImageGraph, Item, StoredTag
from node.features.lifecycle.retention.kinds import RetentionPolicy
from node.features.lifecycle.retention.timeline import Timeline
from node.units import format_duration

PUSH_GRACE_MS = 3_600_000  # The time that a client may take to push the rest of an image.
MIN_UNUSUAL_COUNT = 10  # Fewer removals than this are unusual only if they leave the repository without tags.
CANARY_TYPE = "application/vnd.meridian.drill.canary.v1+json"  # Only drills pull these images.

_OLDEST = Rank(0, 0)
_CHANGED = "changed since the preview"


@dataclass(frozen=True, slots=True, kw_only=True)
class Circumstances:
    """Everything besides its content on which the decisions about a repository depend. Digests are packed.

    Attributes:
        policies: The policies of the repository. Those that are not `active` can only keep things.
        index, now_ms: The log index and the time of the decisions. Whatever has changed since that index is kept.
        timeline: Corrects the stored times that come from a wrong clock.
        tracked_since_ms: The time before which any manifest may have been pulled or untagged.
        pulls: The last-pull times that are not in the log yet.
        unknown_regions: The regions whose recent pulls are unknown.
        is_pinned: Returns whether a manifest has an unexpired pin.
        protecting_rule: Returns the name of an immutability rule that forbids the deletion of a tag, or "".
        deleted_ms: Returns the time at which a restorable manifest was deleted from the repository, or None.
        is_stored: Returns whether any repository has a manifest.
    """

    policies: Mapping[str, RetentionPolicy]
    active: Container[str]
    index: int
    now_ms: int
    timeline: Timeline
    tracked_since_ms: int
    pulls: Mapping[bytes, int]
    unknown_regions: Sequence[str]
    is_pinned: Callable[[bytes], bool]
    protecting_rule: Callable[[str], str]
    deleted_ms: Callable[[bytes], int | None]
    is_stored: Callable[[bytes], bool]


class Decisions:
    """The decisions about a repository.

    Attributes:
        removed: The items to remove, each with its reason, in an order in which nothing remaining references them.
        unusual: The reason why the removals need confirmation, or "".
        undated: The tags that a policy keeps because they were imported without a usable time.
    """

    def __init__(self, graph: ImageGraph, circumstances: Circumstances) -> None:
        self._graph = graph
        self._given = circumstances
        self._kept: dict[Item, str] = {}
        self._reasons: dict[Item, str] = {}
        self._pull_seconds: dict[Item, int] = {}  # The last-pull rule that a removed item passes on to its children.
        # An image that loses its last tag is left to the policies for untagged images while they would keep it.
        expiring = (each for each in circumstances.policies.values() if each.remove_untagged_after_seconds)
        self._untagged_pull_seconds = max((each.keep_pulled_within_seconds or 0 for each in expiring), default=0)
        self.undated: set[str] = set()
        self._decide_tags()
        for item in (*graph.tags, *graph.manifests):
            if item not in graph.referenced_by and (isinstance(item, bytes) or item in graph.subjects):
                self._decide_unreferenced(item)
        roots = [*self._reasons]
        self.removed = {item: self._reasons[item] for item in graph.cascade(roots, self._decide_dependent)}
        self.unusual = self._check_share([item for item in roots if item not in graph.subjects])

    def reason_to_keep(self, item: Item) -> str:
        """Return the reason why an item that is not in `removed` stays."""
        if item in self._kept:
            return self._kept[item]
        source = next(each for each in self._graph.referenced_by[item] if each not in self.removed)
        return f"{self._relation(source, item)}, which stays"

    def pulled_ms(self, digest: bytes) -> int:
        """Return the time of the last pull of a manifest that counts, or 0."""
        manifest = self._graph.manifests[digest]
        if manifest.artifact_type == CANARY_TYPE:
            return 0
        recorded_index = max(manifest.pulled_index, manifest.changed_index)
        recorded_ms = self._given.timeline.reported_ms(manifest.pulled_ms, recorded_index)
        return max(recorded_ms, self._given.pulls.get(digest, 0))

    def _decide_tags(self) -> None:
        given = self._given
        graph = self._graph
        tags = [tag for tag in graph.tags.values() if tag.name not in graph.subjects]
        self._kept |= {tag.name: _CHANGED for tag in tags if tag.changed_index > given.index}
        self._kept |= dict.fromkeys(graph.named_like_attachments, "an image whose tag is reserved for attachments")
        candidates = [self._age_of(tag) for tag in tags if tag.name not in self._kept]
        ranks = rank_tags(candidates, graph.parents)
        candidates.sort(key=lambda tag: (ranks.get(tag.name, _OLDEST), natural_key(tag.name)), reverse=True)
        for name, policy in given.policies.items():
            for each in graph.tags if policy.keep_tags else ():
                if globs.matches(policy.keep_tags, each):
                    self._kept.setdefault(each, f"policy {name}: matches keep_tags")
            if policy.selects_tags:
                self._apply(name, policy, [tag for tag in candidates if globs.matches(policy.tags, tag.name)], ranks)
        for tag in candidates:
            if tag.name not in self._reasons:
                self._kept.setdefault(tag.name, "no policy selects this tag")
            elif rule := given.protecting_rule(tag.name):
                self._kept.setdefault(tag.name, f"ImmutabilityRule {rule} forbids its deletion")
            elif reason := self._protection(tag.digest, self._pull_seconds[tag.name]):
                self._kept.setdefault(tag.name, reason)
        self._reasons = {name: reason for name, reason in self._reasons.items() if name not in self._kept}

    def _age_of(self, tag: StoredTag) -> TagAge:
        time_ms = self._given.timeline.changed_ms(tag.time_ms, tag.set_index)
        return TagAge(tag.name, tag.digest, tag.set_index, time_ms, tag.source_ms)

    def _apply(self, name: str, policy: RetentionPolicy, tags: list[TagAge], ranks: Mapping[str, Rank]) -> None:
        """Record the verdict of one policy on the tags that it selects, which are sorted with the newest first."""
        versions = {
            tag.name: version for tag in tags if policy.has_version_rule and (version := parse_version(tag.name))
        }
        is_kept_version = _version_rule(policy, [*versions.values()])
        removal = f"policy {name}: {_describe_removal(policy)}"
        newest = _newest(tags, ranks, policy.keep_last or 0)
        for tag in tags:
            is_dated = tag.name in ranks
            set_ms = tag.source_ms if is_dated and tag.source_ms else tag.time_ms
            if not is_dated and policy.undated_tags == "keep":
                self.undated.add(tag.name)
                self._kept.setdefault(tag.name, f"policy {name}: imported without a usable time (see undated_tags)")
            elif tag.name in newest:
                self._kept.setdefault(tag.name, f"policy {name}: {newest[tag.name]}")
            elif policy.keep_younger_than_seconds and self._is_within(set_ms, policy.keep_younger_than_seconds):
                self._kept.setdefault(tag.name, f"policy {name}: set {self._ago(set_ms)}")
            elif policy.keep_pulled_within_seconds and self._is_within(tag.time_ms, policy.keep_pulled_within_seconds):
                # This counts from the import, because the pulls from the source are unknown.
                self._kept.setdefault(tag.name, f"policy {name}: set {self._ago(tag.time_ms)}")
            elif tag.name in versions and is_kept_version(versions[tag.name]):
                self._kept.setdefault(tag.name, f"policy {name}: one of the highest versions")
            elif tag.name not in versions and not policy.has_recency_rule:
                self._kept.setdefault(tag.name, f"policy {name}: not a semantic version")
            else:
                seconds = max(self._pull_seconds.get(tag.name, 0), policy.keep_pulled_within_seconds or 0)
                self._pull_seconds[tag.name] = seconds
                if name in self._given.active:
                    self._reasons.setdefault(tag.name, removal)

    def _decide_unreferenced(self, item: Item) -> None:
        """Decide about an untagged image, or about an attachment whose subject is not in the repository."""
        given = self._given
        subject = self._graph.subjects.get(item)
        stored = self._graph.tags[item] if isinstance(item, str) else self._graph.manifests[item]
        manifest = self._graph.manifests[stored.digest]
        changed_index = max(stored.changed_index, manifest.changed_index)
        used_ms = max(stored.time_ms, manifest.untagged_ms, manifest.repushed_ms)
        if manifest.untagged_ms and manifest.untagged_ms < manifest.time_ms:  # A slow clock has dated the untagging.
            used_ms = max(used_ms, given.timeline.changed_ms(manifest.untagged_ms, changed_index))
        used_ms = given.timeline.changed_ms(used_ms, changed_index)
        deleted_ms = given.deleted_ms(subject) if subject else None
        limits = {name: each.remove_untagged_after_seconds or 0 for name, each in given.policies.items()}
        name = max(limits, key=limits.__getitem__)
        seconds = max(each.keep_pulled_within_seconds or 0 for each in given.policies.values())
        keep = ""
        if deleted_ms and (stored.time_ms <= deleted_ms or used_ms < given.now_ms - PUSH_GRACE_MS):
            reason = "its subject was deleted"
            seconds = 0
        else:
            used_ms = max(used_ms, given.tracked_since_ms)
            state = "without a subject" if subject else "untagged"
            reason = f"policy {name}: {state} for {format_duration(max(given.now_ms - used_ms, 0) / 1000)}"
            if subject and not deleted_ms and given.is_stored(subject):
                keep = "attached to an image in another repository"
            elif isinstance(item, str) and not globs.matches(given.policies[name].tags, item):
                keep = "no policy selects this tag"
            elif not any(limit and each in given.active for each, limit in limits.items()):
                keep = f"{state}, and no policy sets remove_untagged_after_seconds"
            elif self._is_within(used_ms, limits[name]):
                keep = f"{reason}, which is less than {format_duration(limits[name])}"
        self._settle(item, keep or self._protection(stored.digest, seconds), reason, seconds)

    def _decide_dependent(self, item: Item) -> bool:
        """Decide about an item to which only removed items refer, and return whether it is removed."""
        graph = self._graph
        sources = self._graph.referenced_by[item]
        manifest = graph.manifests[graph.tags[item].digest if isinstance(item, str) else item]
        inherited = max(self._untagged_pull_seconds, *(self._pull_seconds[each] for each in sources))
        seconds = 0 if item in graph.subjects else inherited
        keep = self._protection(manifest.digest, seconds)
        repushed_ms = self._given.timeline.reported_ms(manifest.repushed_ms, manifest.changed_index)
        if repushed_ms > self._given.now_ms - PUSH_GRACE_MS and item not in graph.subjects:
            stored = (graph.tags[each] if isinstance(each, str) else graph.manifests[each] for each in sources)
            if all(each.time_ms < manifest.repushed_ms for each in stored):
                keep = keep or "recently pushed again by digest, so an index may follow"
        return self._settle(item, keep, f"{self._relation(sources[0], item)}, which is removed", seconds)

    def _settle(self, item: Item, keep: str, removal: str, pull_seconds: int) -> bool:
        if isinstance(item, str) and self._graph.tags[item].changed_index > self._given.index:
            keep = _CHANGED
        if keep := self._kept.get(item, keep):
            self._kept[item] = keep
        else:
            self._reasons[item] = removal
            self._pull_seconds[item] = pull_seconds
        return not keep

    def _protection(self, digest: bytes, pull_seconds: int) -> str:
        """Return why a manifest and its tags must stay, or "". `pull_seconds` is 0 if pulls do not matter."""
        given = self._given
        if given.is_pinned(digest):
            return "pinned"
        if self._graph.manifests[digest].changed_index > given.index:
            return _CHANGED
        if not pull_seconds:
            return ""
        if self._is_within(pulled_ms := self.pulled_ms(digest), pull_seconds):
            return f"pulled {self._ago(pulled_ms)}"
        is_older = self._graph.manifests[digest].time_ms < given.tracked_since_ms
        if is_older and self._is_within(given.tracked_since_ms, pull_seconds):
            return f"pulls are unknown before an upgrade or restore {self._ago(given.tracked_since_ms)}"
        return f"waiting for the pulls of region {', '.join(given.unknown_regions)}" if given.unknown_regions else ""

    def _check_share(self, roots: list[Item]) -> str:
        graph = self._graph
        given = self._given
        percent = min(each.max_removed_percent for name, each in given.policies.items() if name in given.active)
        tags = [name for name in graph.tags if name not in graph.subjects]
        total = len(tags) + sum(key not in graph.referenced_by and key not in graph.subjects for key in graph.manifests)
        if tags and percent < 100 and all(name in self.removed for name in tags):
            return "every tag would be removed"
        if len(roots) >= MIN_UNUSUAL_COUNT and 100 * len(roots) > percent * total:
            return f"{len(roots)} of {total} tags and untagged images would be removed, which is more than {percent}%"
        return ""

    def _relation(self, source: Item, item: Item) -> str:
        if isinstance(source, str):
            return f"has the tag {source}"
        relation = "attached to" if self._graph.subjects.get(item) == source else "part of the index"
        return f"{relation} {str(Digest.from_bytes(source))[:19]}"

    def _is_within(self, time_ms: int, seconds: int) -> bool:
        return time_ms > self._given.now_ms - 1000 * seconds

    def _ago(self, time_ms: int) -> str:
        return f"{format_duration(max(self._given.now_ms - time_ms, 0) / 1000)} ago"


def _newest(tags: Sequence[TagAge], ranks: Mapping[str, Rank], count: int) -> dict[str, str]:
    """Return the reason to keep each of the first `count` tags, and the tags of other images that are equally new."""
    reasons = {tag.name: f"number {position} of the {count} newest" for position, tag in enumerate(tags[:count], 1)}
    if 0 < count < len(tags):
        last = tags[count - 1]
        for tag in tags[count:]:
            if tag.name in ranks and ranks[tag.name] == ranks[last.name] and tag.digest != last.digest:
                reasons[tag.name] = f"set together with {last.name}, which is one of the {count} newest"
    return reasons


def _version_rule(policy: RetentionPolicy, versions: Sequence[Version]) -> Callable[[Version], bool]:
    """Return the test of whether the policy keeps a version.

    Only releases are ranked, so that a pre-release cannot displace one. A version with a suffix is kept with its
    release, or while its major version has no release that is at least as high.
    """
    releases = {version[:3] for version in versions if not version.suffix}
    kept = releases
    for depth, count in enumerate((policy.keep_majors, policy.keep_minors, policy.keep_patches)):
        numbers = defaultdict[tuple[int, ...], set[int]](set)
        for release in kept:
            numbers[release[:depth]].add(release[depth])
        lowest = {prefix: min(sorted(each, reverse=True)[:count]) for prefix, each in numbers.items()}
        kept = {release for release in kept if release[depth] >= lowest[release[:depth]]}
    highest = {release[0]: release for release in sorted(releases)}
    is_limited = policy.keep_majors is not None and len(highest) >= policy.keep_majors
    lowest_major = min(kept)[0] if is_limited else 0

    def is_kept(version: Version) -> bool:
        is_ahead = version.major not in highest or version[:3] > highest[version.major]
        return version[:3] in kept or (is_ahead and version.major >= lowest_major)

    return is_kept


def _describe_removal(policy: RetentionPolicy) -> str:
    younger = policy.keep_younger_than_seconds
    pulled = policy.keep_pulled_within_seconds
    phrases = (
        policy.keep_last and f"not among the {policy.keep_last} newest",
        younger and f"older than {format_duration(younger)}",
        pulled and f"not pulled for {format_duration(pulled)}",
        policy.has_version_rule and "not one of the highest versions",
    )
    return ", ".join(each for each in phrases if each)
