"""The decision which tags and manifests of one repository the retention policies remove, with a reason for each.

Everything here is a pure function of its arguments.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass

from consensus.model.names import Digest
from consensus.model.rules import Version, parse_version
from consensus.model.tag_order import Rank, TagAge, natural_key, rank_tags
from node.cluster.former_members import RecordGap
from node.features.lifecycle.retention.graph import ImageGraph, Item
from node.features.lifecycle.retention.kinds import RetentionPolicy, cluster_wide
from node.features.lifecycle.retention.queries import StoredManifest, StoredTag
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
        protecting_rule: Returns the name of a tag rule that forbids the deletion of a tag, or "".
        deleted_ms: Returns the time at which a restorable manifest was deleted from the repository, or None.
        is_stored: Returns whether any repository has a manifest.
        gap: The last member that was removed without its pulls.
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
    gap: RecordGap | None = None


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
        self._removal_reasons: dict[Item, str] = {}
        self._pull_seconds: dict[Item, int] = {}  # The last-pull rule that a removed item passes on to its children.
        self.undated: set[str] = set()

        # An image that loses its last tag is left to the policies for untagged images while they would keep it.
        expiring = [policy for policy in circumstances.policies.values() if policy.remove_untagged_after_seconds]
        self._untagged_pull_seconds = max((policy.keep_pulled_within_seconds or 0 for policy in expiring), default=0)

        self._decide_tags()
        items: list[Item] = [*graph.tags, *graph.manifests]
        for item in items:
            is_ordinary_tag = isinstance(item, str) and item not in graph.subjects
            if not is_ordinary_tag and item not in graph.referenced_by:
                self._decide_unreferenced(item)

        roots = list(self._removal_reasons)
        self.removed = {item: self._removal_reasons[item] for item in graph.cascade(roots, self._decide_dependent)}
        self.unusual = self._reason_to_confirm([root for root in roots if root not in graph.subjects])

    def reason_to_keep(self, item: Item) -> str:
        """Return the reason why an item that is not in `removed` stays."""
        if item in self._kept:
            return self._kept[item]
        source = next(source for source in self._graph.referenced_by[item] if source not in self.removed)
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
        """Decide about the ordinary tags. Any reason to keep a tag overrides all reasons to remove it."""
        tags = [tag for tag in self._graph.tags.values() if tag.name not in self._graph.subjects]
        for tag in tags:
            if tag.changed_index > self._given.index:
                self._keep(tag.name, _CHANGED)
        for name in self._graph.named_like_attachments:
            self._keep(name, "an image whose tag is reserved for attachments")

        candidates = [self._age_of(tag) for tag in tags if tag.name not in self._kept]
        ranks = rank_tags(candidates, self._graph.parents)
        candidates.sort(key=lambda tag: (ranks.get(tag.name, _OLDEST), natural_key(tag.name)), reverse=True)

        for name, policy in self._given.policies.items():
            if policy.keep_tags:
                self._apply_keep_tags(name, policy)
            if policy.selects_tags and policy.per_image:
                self._apply_per_image(name, policy, candidates, ranks)
            elif policy.selects_tags:
                self._apply(name, policy, [tag for tag in candidates if policy.selects(tag.name)], ranks)

        for candidate in candidates:
            if candidate.name not in self._removal_reasons:
                self._keep(candidate.name, "no policy selects this tag")
            elif rule := self._given.protecting_rule(candidate.name):
                self._keep(candidate.name, f"TagRule {rule} forbids its deletion")
            elif reason := self._protection(candidate.digest, self._pull_seconds[candidate.name]):
                self._keep(candidate.name, reason)

        self._keep_whole_images(tags)
        for kept in self._kept:
            self._removal_reasons.pop(kept, None)

    def _keep(self, tag: str, reason: str) -> None:
        """Keep a tag. Only the first reason is reported."""
        self._kept.setdefault(tag, reason)

    def _apply_keep_tags(self, name: str, policy: RetentionPolicy) -> None:
        for tag in self._graph.tags:
            if policy.always_keeps(tag):
                self._keep(tag, f"policy {name}: matches keep_tags")

    def _keep_whole_images(self, tags: list[StoredTag]) -> None:
        """Keep the tags that a `per_image` policy selects if their image stays for another reason."""
        policies = {name: policy for name, policy in self._given.policies.items() if policy.per_image}
        kept_tags = {tag.digest: tag.name for tag in tags if tag.name in self._kept}
        for name, policy in policies.items():
            for tag in tags:
                if not (policy.selects_tags and policy.selects(tag.name)):
                    continue
                if tag.digest in kept_tags:
                    self._keep(tag.name, f"policy {name}: the same image as {kept_tags[tag.digest]}, which stays")
                elif self._graph.parents.get(tag.digest) or tag.digest in self._graph.subjects:
                    self._keep(tag.name, f"policy {name}: belongs to another image")

    def _apply_per_image(
        self, name: str, policy: RetentionPolicy, tags: list[TagAge], ranks: Mapping[str, Rank]
    ) -> None:
        """Apply a policy as if each of the tags, which are sorted, had been set with the newest tag of its image."""
        tags_by_image = defaultdict[bytes, list[TagAge]](list)
        for tag in tags:
            if tag.digest not in self._graph.subjects:  # A referrer must not displace an image.
                tags_by_image[tag.digest].append(tag)

        selected = []
        image_ranks = {}
        for image_tags in tags_by_image.values():
            newest = image_tags[0]
            names = [tag.name for tag in image_tags if policy.selects(tag.name)]
            selected += [newest._replace(name=tag_name) for tag_name in names]
            if policy.undated_tags == "keep":
                names = [tag_name for tag_name in names if tag_name in ranks]
            if newest.name in ranks:
                image_ranks.update(dict.fromkeys(names, ranks[newest.name]))
        self._apply(name, policy, selected, image_ranks)

    def _age_of(self, tag: StoredTag) -> TagAge:
        time_ms = self._given.timeline.changed_ms(tag.time_ms, tag.set_index)
        return TagAge(tag.name, tag.digest, tag.set_index, time_ms, tag.source_ms)

    def _apply(self, name: str, policy: RetentionPolicy, tags: list[TagAge], ranks: Mapping[str, Rank]) -> None:
        """Record the verdict of one policy on the tags that it selects, which are sorted with the newest first."""
        versions = _semantic_versions(tags) if policy.has_version_rule else {}
        is_kept_version = _version_rule(policy, list(versions.values()))
        counted = list({tag.digest: tag for tag in tags}.values()) if policy.per_image else tags
        newest = _newest(counted, ranks, policy.keep_last or 0)
        removal = f"policy {name}: {_describe_removal(policy)}"

        for tag in tags:
            is_dated = tag.name in ranks
            set_ms = tag.source_ms if is_dated and tag.source_ms else tag.time_ms
            arrived_ms = set_ms if self._knows_last_pull(tag) else tag.time_ms
            if not is_dated and policy.undated_tags == "keep":
                self.undated.add(tag.name)
                self._keep(tag.name, f"policy {name}: imported without a usable time (see undated_tags)")
            elif tag.name in newest:
                self._keep(tag.name, f"policy {name}: {newest[tag.name]}")
            elif policy.keep_younger_than_seconds and self._is_within(set_ms, policy.keep_younger_than_seconds):
                self._keep(tag.name, f"policy {name}: set {self._ago(set_ms)}")
            elif policy.keep_pulled_within_seconds and self._is_within(arrived_ms, policy.keep_pulled_within_seconds):
                self._keep(tag.name, f"policy {name}: set {self._ago(arrived_ms)}")
            elif tag.name in versions and is_kept_version(versions[tag.name]):
                self._keep(tag.name, f"policy {name}: one of the highest versions")
            elif tag.name not in versions and not policy.has_recency_rule:
                self._keep(tag.name, f"policy {name}: not a semantic version")
            else:
                seconds = max(self._pull_seconds.get(tag.name, 0), policy.keep_pulled_within_seconds or 0)
                self._pull_seconds[tag.name] = seconds
                if name in self._given.active:
                    self._removal_reasons.setdefault(tag.name, removal)

    def _knows_last_pull(self, tag: TagAge) -> bool:
        """Return whether the last pull of a tag's image was recorded after the tag was set.

        Until then, an imported tag counts as pulled at its import, because clients may have pulled it from its source.
        """
        return self._graph.manifests[tag.digest].pulled_index > tag.set_index

    def _decide_unreferenced(self, item: Item) -> None:
        """Decide about an untagged image, or about an attachment whose subject is not in the repository."""
        stored = self._graph.stored(item)
        used_ms = self._last_used_ms(stored)
        subject = self._graph.subjects.get(item)
        subject_deleted_ms = self._given.deleted_ms(subject) if subject else None

        if subject_deleted_ms:
            predates_deletion = stored.time_ms <= subject_deleted_ms
            is_grace_over = used_ms < self._given.now_ms - PUSH_GRACE_MS
            if predates_deletion or is_grace_over:
                keep = self._protection(stored.digest, pull_seconds=0)
                self._settle(item, keep, "its subject was deleted", pull_seconds=0)
                return
        elif subject and self._given.is_stored(subject):
            self._settle(item, keep="attached to an image in another repository", removal="", pull_seconds=0)
            return

        self._decide_by_age(item, max(used_ms, self._given.tracked_since_ms))

    def _last_used_ms(self, stored: StoredTag | StoredManifest) -> int:
        """Return the last time at which an item was stored, or its manifest was untagged or pushed again."""
        manifest = self._graph.manifests[stored.digest]
        changed_index = max(stored.changed_index, manifest.changed_index)
        used_ms = max(stored.time_ms, manifest.untagged_ms, manifest.repushed_ms)
        if manifest.untagged_ms and manifest.untagged_ms < manifest.time_ms:  # A slow clock has dated the untagging.
            used_ms = max(used_ms, self._given.timeline.changed_ms(manifest.untagged_ms, changed_index))
        return self._given.timeline.changed_ms(used_ms, changed_index)

    def _decide_by_age(self, item: Item, used_ms: int) -> None:
        """Apply the longest `remove_untagged_after_seconds` and the longest last-pull rule to an unreferenced item."""
        policies = self._given.policies
        limits = {name: policy.remove_untagged_after_seconds or 0 for name, policy in policies.items()}
        longest = max(limits, key=lambda name: limits[name])
        has_active_limit = any(limit and name in self._given.active for name, limit in limits.items())
        pull_seconds = max(policy.keep_pulled_within_seconds or 0 for policy in policies.values())

        state = "without a subject" if item in self._graph.subjects else "untagged"
        removal = f"policy {longest}: {state} for {self._elapsed(used_ms)}"
        if isinstance(item, str) and not policies[longest].selects(item):
            keep = "no policy selects this tag"
        elif not has_active_limit:
            keep = f"{state}, and no policy sets remove_untagged_after"
        elif keeping := self._cluster_policy_that_keeps(item):
            keep = f"{state}, and the cluster-wide policy {keeping} keeps it"
        elif self._is_within(used_ms, limits[longest]):
            keep = f"{removal}, which is less than {format_duration(limits[longest])}"
        else:
            keep = self._protection(self._graph.digest_of(item), pull_seconds)
        self._settle(item, keep, removal, pull_seconds)

    def _cluster_policy_that_keeps(self, item: Item) -> str:
        """Return a cluster-wide policy under which an unreferenced item would stay at any age, or ""."""
        policies = cluster_wide(self._given.policies)
        if not policies:
            return ""
        longest = max(policies, key=lambda name: policies[name].remove_untagged_after_seconds or 0)
        is_selected = not isinstance(item, str) or policies[longest].selects(item)
        return "" if policies[longest].remove_untagged_after_seconds and is_selected else longest

    def _decide_dependent(self, item: Item) -> bool:
        """Decide about an item to which only removed items refer, and return whether it is removed."""
        sources = self._graph.referenced_by[item]
        manifest = self._graph.manifests[self._graph.digest_of(item)]
        is_attachment = item in self._graph.subjects
        inherited_seconds = max(self._pull_seconds[source] for source in sources)
        pull_seconds = 0 if is_attachment else max(inherited_seconds, self._untagged_pull_seconds)

        keep = self._protection(manifest.digest, pull_seconds)
        if not keep and not is_attachment and self._may_get_new_index(manifest, sources):
            keep = "recently pushed again by digest, so an index may follow"
        return self._settle(item, keep, f"{self._relation(sources[0], item)}, which is removed", pull_seconds)

    def _may_get_new_index(self, manifest: StoredManifest, sources: list[Item]) -> bool:
        """Return whether a manifest was pushed again recently, and later than everything that references it."""
        repushed_ms = self._given.timeline.reported_ms(manifest.repushed_ms, manifest.changed_index)
        is_recent = repushed_ms > self._given.now_ms - PUSH_GRACE_MS
        return is_recent and all(
            source.time_ms < manifest.repushed_ms and source.changed_index < manifest.changed_index
            for source in map(self._graph.stored, sources)
        )

    def _settle(self, item: Item, keep: str, removal: str, pull_seconds: int) -> bool:
        """Record the removal of an item unless there is a reason to keep it, and return whether it is removed."""
        if item in self._kept:
            return False
        if isinstance(item, str) and self._graph.tags[item].changed_index > self._given.index:
            keep = _CHANGED
        if keep:
            self._kept[item] = keep
            return False

        self._removal_reasons[item] = removal
        self._pull_seconds[item] = pull_seconds
        return True

    def _protection(self, digest: bytes, pull_seconds: int) -> str:
        """Return why a manifest and its tags must stay, or "". `pull_seconds` is 0 if pulls do not matter."""
        if self._given.is_pinned(digest):
            return "pinned"
        manifest = self._graph.manifests[digest]
        if manifest.changed_index > self._given.index:
            return _CHANGED
        if not pull_seconds:
            return ""

        pulled_ms = self.pulled_ms(digest)
        if self._is_within(pulled_ms, pull_seconds):
            return f"pulled {self._ago(pulled_ms)}"

        tracked_since_ms = self._given.tracked_since_ms
        if manifest.time_ms < tracked_since_ms and self._is_within(tracked_since_ms, pull_seconds):
            return f"pulls are unknown before a restore {self._ago(tracked_since_ms)}"
        gap = self._given.gap
        if gap and manifest.time_ms < gap.until_ms and self._is_within(gap.until_ms, pull_seconds):
            return f"the pulls of {gap.member} are unknown, which was removed {self._ago(gap.until_ms)}"
        if self._given.unknown_regions:
            return f"waiting for the pulls of region {', '.join(self._given.unknown_regions)}"
        return ""

    def _reason_to_confirm(self, roots: list[Item]) -> str:
        """Return why the removal of these ordinary tags and untagged images needs confirmation, or ""."""
        limiting = {name: policy for name, policy in self._given.policies.items() if name in self._given.active}
        if limiting != cluster_wide(limiting):  # The run of a project's policy is subject to the cluster-wide limits.
            limiting |= cluster_wide(self._given.policies)
        percent = min(policy.max_removed_percent for policy in limiting.values())

        tags = [name for name in self._graph.tags if name not in self._graph.subjects]
        if tags and percent < 100 and all(name in self.removed for name in tags):
            return "every tag would be removed"

        untagged = self._graph.manifests.keys() - self._graph.referenced_by.keys() - self._graph.subjects.keys()
        total = len(tags) + len(untagged)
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
        return f"{self._elapsed(time_ms)} ago"

    def _elapsed(self, since_ms: int) -> str:
        return format_duration(max(self._given.now_ms - since_ms, 0) / 1000)


def _newest(tags: Sequence[TagAge], ranks: Mapping[str, Rank], count: int) -> dict[str, str]:
    """Return the reason to keep each of the first `count` tags, and the tags of other images that are equally new."""
    reason = "the newest" if count == 1 else f"one of the {count} newest"
    reasons = {tag.name: reason for tag in tags[:count]}
    if 0 < count < len(tags):
        last = tags[count - 1]
        for tag in tags[count:]:
            is_equally_new = tag.name in ranks and ranks[tag.name] == ranks.get(last.name)
            if is_equally_new and tag.digest != last.digest:
                reasons[tag.name] = f"set together with {last.name}, which is {reason}"
    return reasons


def _semantic_versions(tags: Sequence[TagAge]) -> dict[str, Version]:
    """Return the versions of the tags that are semantic versions, by tag name."""
    parsed = {tag.name: parse_version(tag.name) for tag in tags}
    return {name: version for name, version in parsed.items() if version}


def _version_rule(policy: RetentionPolicy, versions: Sequence[Version]) -> Callable[[Version], bool]:
    """Return the test of whether the policy keeps a version.

    Only releases are ranked, so that a pre-release cannot displace one. A pre-release is kept with its
    release, or while its major version has no release that is at least as high.
    """
    releases = {version for version in versions if not version.pre_release}
    kept = releases
    for depth, count in enumerate((policy.keep_majors, policy.keep_minors, policy.keep_patches)):
        kept = _highest_releases(kept, depth, count)

    highest_by_major = {release.major: release for release in sorted(releases)}
    is_limited = policy.keep_majors is not None and len(highest_by_major) >= policy.keep_majors
    lowest_major = min(kept).major if is_limited else 0

    def is_kept(version: Version) -> bool:
        release = version._replace(pre_release="")
        is_ahead = version.major not in highest_by_major or release > highest_by_major[version.major]
        return release in kept or (is_ahead and version.major >= lowest_major)

    return is_kept


def _highest_releases(releases: set[Version], depth: int, count: int | None) -> set[Version]:
    """Return the releases with one of the `count` highest numbers at `depth`, among those that agree before it.

    The depth is 0 for the major version, 1 for the minor version and 2 for the patch. A count of None keeps all.
    """
    numbers = {release: (release.major, release.minor, release.patch) for release in releases}
    siblings_by_prefix = defaultdict[tuple[int, ...], set[int]](set)
    for parts in numbers.values():
        siblings_by_prefix[parts[:depth]].add(parts[depth])

    lowest = {prefix: min(sorted(siblings, reverse=True)[:count]) for prefix, siblings in siblings_by_prefix.items()}
    return {release for release, parts in numbers.items() if parts[depth] >= lowest[parts[:depth]]}


def _describe_removal(policy: RetentionPolicy) -> str:
    phrases = []
    if policy.keep_last:
        phrases.append(f"not among the {policy.keep_last} newest")
    if policy.keep_younger_than_seconds:
        phrases.append(f"older than {format_duration(policy.keep_younger_than_seconds)}")
    if policy.keep_pulled_within_seconds:
        phrases.append(f"not pulled for {format_duration(policy.keep_pulled_within_seconds)}")
    if policy.has_version_rule:
        phrases.append("not one of the highest versions")
    return ", ".join(phrases)
