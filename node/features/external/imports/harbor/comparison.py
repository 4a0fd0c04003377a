"""The comparison of Harbor's images with Meridian's. It decides what a run copies, and verifies the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.rules import attachment_subject
from consensus.state.apply.tags import MIRRORED_SUFFIX
from consensus.state.read.events import EventType
from node.client.api import ApiClient
from node.features.content.catalog import api as catalog
from node.features.content.history.events import EventQuery, list_events
from node.features.external.client.spec import UPSTREAM_ACTOR
from node.features.external.imports.harbor.client import HarborRepository
from node.features.lifecycle.retention.kinds import RetentionPolicy
from node.features.lifecycle.retention.runs import RUN_REASON
from node.registry.headers import parse_time

_DELETIONS = (EventType.TAG_DELETED, EventType.MANIFEST_DELETED, EventType.MANIFEST_PURGED)


class State(StrEnum):
    """How a tag, an untagged image or an accessory compares. The values are the fields of `ProjectComparison`."""

    SAME = "same"
    MISSING = "missing"
    OUTDATED = "outdated"
    SET_IN_MERIDIAN = "set_in_meridian"
    DELETED_IN_MERIDIAN = "deleted_in_meridian"
    ONLY_IN_MERIDIAN = "only_in_meridian"


COPIED_STATES = (State.SAME, State.MISSING, State.OUTDATED)  # An image that is the same may have new attachments.


class ProjectComparison(msgspec.Struct):
    """The tags, untagged images and accessories of a project. The lists have Harbor's names.

    Attributes:
        same: The number of those that both registries have, with the same digest.
        outdated: The tags that have moved in Harbor since they were copied.
        set_in_meridian: The tags that a client has pointed to another image in Meridian.
        only_in_meridian: The tags that were pushed only to Meridian, or that were deleted in Harbor after their copy.
    """

    project: str
    same: int = 0
    missing: list[str] = []
    outdated: list[str] = []
    set_in_meridian: list[str] = []
    deleted_in_meridian: list[str] = []
    only_in_meridian: list[str] = []


@dataclass
class MeridianRepository:
    """The content of a repository in Meridian.

    Attributes:
        copied_tags: The tags that an import or a pull-through cache has set, each with its Unix time in milliseconds.
        deletions: The deleted tags and manifests, each with the digest that it had.
    """

    tags: dict[Tag, Digest] = field(default_factory=dict)
    copied_tags: dict[Tag, int] = field(default_factory=dict)
    manifests: set[Digest] = field(default_factory=set)
    deletions: set[tuple[Reference, Digest]] = field(default_factory=set)

    def has_deleted(self, reference: Reference, digest: Digest) -> bool:
        """Return whether a copy of a tag or manifest would undo a deletion."""
        is_image_deleted = digest not in self.manifests and (digest, digest) in self.deletions
        is_tag_deleted = (
            isinstance(reference, Tag) and reference not in self.tags and (reference, digest) in self.deletions
        )
        return is_image_deleted or is_tag_deleted


def read_meridian(client: ApiClient, projects: Iterable[str]) -> defaultdict[RepositoryName, MeridianRepository]:
    """Read the tags and manifests of some projects. This does not count as pulls. Raises the errors of `ApiClient`."""
    repositories = defaultdict[RepositoryName, MeridianRepository](MeridianRepository)
    for project in projects:
        for listed in client.items(catalog.list_repositories, catalog.RepositoryQuery(project=project)):
            repository = repositories[RepositoryName(listed.name)]
            for tag in client.items(catalog.list_tags, catalog.TagQuery(listed.name)):
                repository.tags[Tag(tag.name)] = Digest.parse(tag.digest)
                is_imported = tag.imported and not tag.updated_by.endswith(MIRRORED_SUFFIX)
                if is_imported or tag.updated_by == UPSTREAM_ACTOR:
                    repository.copied_tags[Tag(tag.name)] = parse_time(tag.updated) or 0

            manifests = client.items(catalog.list_manifests, catalog.ManifestQuery(listed.name))
            repository.manifests.update(Digest.parse(manifest.digest) for manifest in manifests)
    return repositories


def add_deletions(
    client: ApiClient, repositories: defaultdict[RepositoryName, MeridianRepository], with_rules: Container[str]
) -> None:
    """Add the deletions that are still in Meridian's events. Raises the errors of `ApiClient`.

    Those of retention count only in the projects `with_rules` from Harbor. Any other still has clients in Harbor, whose
    pulls retention has not seen.
    """
    for event_type in _DELETIONS:
        for page in client.pages(list_events, EventQuery(types=event_type)):
            for event in page.items:
                if event.detail.startswith(RUN_REASON) and project_of(event.repository) not in with_rules:
                    continue
                digest = Digest.parse(event.digest)
                reference = Tag(event.tag) if event.tag else digest
                repositories[RepositoryName(event.repository)].deletions.add((reference, digest))


def compare_repository(
    harbor: HarborRepository, meridian: MeridianRepository, tag_globs: tuple[str, ...]
) -> dict[Reference, State]:
    """Return the states of the tags of both sides, of the accessories, and of the images that no copied tag brings.

    With `tag_globs`, only the matching tags and their accessories are compared.
    """
    states: dict[Reference, State] = {}
    for digest, image in harbor.images.items():
        tags = [tag for tag in image.tags if _is_selected(tag, tag_globs)]
        image_states: dict[Reference, State] = {tag: _tag_state(tag, digest, meridian) for tag in tags}
        is_copied = any(state in COPIED_STATES for state in image_states.values())

        # An image arrives by its digest if a client has taken its tag, because deployments may name the digest.
        has_lost_tag = State.SET_IN_MERIDIAN in image_states.values()
        if not (is_copied or tag_globs) and (has_lost_tag or not image.tags):
            image_states[digest] = _manifest_state(digest, meridian)
            is_copied = image_states[digest] in COPIED_STATES

        states |= image_states
        for accessory in image.accessories if is_copied else ():
            states[accessory] = _manifest_state(accessory, meridian)

    for tag in meridian.tags.keys() - harbor.tags.keys():
        if _is_selected(tag, tag_globs) and not attachment_subject(tag.value):
            states[tag] = State.ONLY_IN_MERIDIAN
    return states


def displacing_tags(harbor: HarborRepository, meridian: MeridianRepository, policy: RetentionPolicy) -> list[Tag]:
    """Return the copied tags that Harbor has deleted, and that `keep_last` would keep in place of Harbor's images."""

    def is_counted(tag: Tag) -> bool:
        return policy.selects(tag.value) and not attachment_subject(tag.value)

    counted = [image for image in harbor.images.values() if any(map(is_counted, image.tags))]
    image_times = [max(harbor.tags[tag].time_ms for tag in image.tags) for image in counted]
    kept_times = sorted(image_times, reverse=True)[: policy.keep_last]
    if not (policy.keep_last and kept_times):
        return []

    displacing = []
    for tag, time_ms in meridian.copied_tags.items():
        is_deleted = tag not in harbor.tags and meridian.tags[tag] not in harbor.images
        if is_deleted and is_counted(tag) and time_ms > kept_times[-1]:
            displacing.append(tag)
    return sorted(displacing) if len(kept_times) + len(displacing) > policy.keep_last else []


def summarize(
    projects: Iterable[str], states: Mapping[RepositoryName, Mapping[Reference, State]]
) -> list[ProjectComparison]:
    """Group the states by project. Both arguments have Harbor's names."""
    summaries = {project: ProjectComparison(project) for project in projects}
    for repository, repository_states in sorted(states.items()):
        summary = summaries[project_of(repository.value)]
        for reference, state in repository_states.items():
            if state is State.SAME:
                summary.same += 1
            else:
                getattr(summary, state).append(image_name(repository, reference))
    return list(summaries.values())


def image_name(repository: RepositoryName, reference: Reference) -> str:
    """Return REPOSITORY:TAG or REPOSITORY@DIGEST."""
    return f"{repository}@{reference}" if isinstance(reference, Digest) else f"{repository}:{reference}"


def _is_selected(tag: Tag, tag_globs: tuple[str, ...]) -> bool:
    return not tag_globs or globs.matches(tag_globs, tag.value)


def _tag_state(tag: Tag, digest: Digest, meridian: MeridianRepository) -> State:
    current = meridian.tags.get(tag)
    if current == digest:
        return State.SAME
    if current and tag not in meridian.copied_tags:
        return State.SET_IN_MERIDIAN
    if meridian.has_deleted(tag, digest):
        return State.DELETED_IN_MERIDIAN
    return State.OUTDATED if current else State.MISSING


def _manifest_state(digest: Digest, meridian: MeridianRepository) -> State:
    if digest in meridian.manifests:
        return State.SAME
    return State.DELETED_IN_MERIDIAN if meridian.has_deleted(digest, digest) else State.MISSING
