"""The comparison of Harbor's images with Meridian's. It decides what a run copies, and verifies the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.state.apply.tags import MIRRORED_SUFFIX
from consensus.state.read.events import EventType
from node.client.api import ApiClient
from node.features.content.catalog import api as catalog
from node.features.content.history.events import EventQuery, list_events
from node.features.external.client.spec import UPSTREAM_ACTOR
from node.features.external.imports.harbor.client import HarborRepository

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
        copied_tags: The tags that an import or a pull-through cache has set, and not a client.
        deletions: The deleted tags and manifests, each with the digest that it had.
    """

    tags: dict[Tag, Digest] = field(default_factory=dict)
    copied_tags: set[Tag] = field(default_factory=set)
    manifests: set[Digest] = field(default_factory=set)
    deletions: set[tuple[Reference, Digest]] = field(default_factory=set)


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
                    repository.copied_tags.add(Tag(tag.name))

            manifests = client.items(catalog.list_manifests, catalog.ManifestQuery(listed.name))
            repository.manifests.update(Digest.parse(manifest.digest) for manifest in manifests)
    return repositories


def add_deletions(client: ApiClient, repositories: defaultdict[RepositoryName, MeridianRepository]) -> None:
    """Add the deletions that are still in Meridian's events. Raises the errors of `ApiClient`."""
    for event_type in _DELETIONS:
        for page in client.pages(list_events, EventQuery(types=event_type)):
            for event in page.items:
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
            states[accessory] = State.SAME if accessory in meridian.manifests else State.MISSING

    for tag in meridian.tags.keys() - harbor.tags.keys():
        if _is_selected(tag, tag_globs) and not attachment_subject(tag.value):
            states[tag] = State.ONLY_IN_MERIDIAN
    return states


def summarize(
    projects: Iterable[str], states: Mapping[RepositoryName, Mapping[Reference, State]]
) -> list[ProjectComparison]:
    """Group the states by project. Both arguments have Harbor's names."""
    summaries = {project: ProjectComparison(project) for project in projects}
    for repository, repository_states in sorted(states.items()):
        summary = summaries[repository.value.partition("/")[0]]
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
    if current:
        return State.OUTDATED
    return State.DELETED_IN_MERIDIAN if (tag, digest) in meridian.deletions else State.MISSING


def _manifest_state(digest: Digest, meridian: MeridianRepository) -> State:
    if digest in meridian.manifests:
        return State.SAME
    return State.DELETED_IN_MERIDIAN if (digest, digest) in meridian.deletions else State.MISSING
