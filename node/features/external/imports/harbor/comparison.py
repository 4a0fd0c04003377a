"""The comparison of Harbor's images with Meridian's. It decides what a run copies, and verifies the result."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum

import msgspec

from consensus.model import globs
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.rules import attachment_subject
from node.features.external.imports.harbor.client import HarborRepository
from node.features.external.imports.history import MeridianRepository
from node.features.lifecycle.retention.kinds import RetentionPolicy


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
    if current and tag not in meridian.movable_tags:
        return State.SET_IN_MERIDIAN
    if meridian.has_deleted(tag, digest):
        return State.DELETED_IN_MERIDIAN
    return State.OUTDATED if current else State.MISSING


def _manifest_state(digest: Digest, meridian: MeridianRepository) -> State:
    if digest in meridian.manifests:
        return State.SAME
    return State.DELETED_IN_MERIDIAN if meridian.has_deleted(digest, digest) else State.MISSING
