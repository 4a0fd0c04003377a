"""Harbor's pull times, on which its retention and Meridian's depend. An import must not change them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.system import clock
from node.client.api import ApiClient
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.imports.harbor.client import HarborImages, HarborRepository
from node.features.external.imports.harbor.settings import ProjectExport
from node.features.external.imports.harbor.tag_rules import COUNTS_BY_PULL, PULLED_DAYS
from node.features.lifecycle.retention.api import ImportedPull, PullTimesRequest, import_pull_times
from node.features.lifecycle.retention.pulls import BATCH_SIZE

# Harbor writes pull times every 10 s (src/controller/event/handler/internal/artifact.go in goharbor/harbor).
FLUSH_SECONDS = 13.0
POLL_SECONDS = 1.0


class _Candidate(NamedTuple):
    """An image on which to try a read. The lowest one is the safest, and the least likely to be pulled meanwhile."""

    has_counting_rule: bool
    pulled_ms: int
    repository: RepositoryName
    digest: Digest


def depends_on_pulls(project: ProjectExport, templates: Sequence[str] = (*COUNTS_BY_PULL, PULLED_DAYS)) -> bool:
    """Return whether a project may have an enabled retention rule with one of the templates."""
    if project.retention is None:
        return "retention_id" in project.project.metadata  # The policy could not be read.
    return any(rule.template in templates and not rule.disabled for rule in project.retention.rules)


async def find_counted_read(source: HarborImages, copier: ImageCopier, projects: Sequence[ProjectExport]) -> str:
    """Read one manifest as the copy does. Return its name if Harbor counts that as a pull, and otherwise "".

    Raises:
        CopyError: Harbor has failed, so the result is unknown.
    """
    for _, _, repository, digest in _candidates(source.contents, projects):
        read_pull_time = partial(copier.call, "source", partial(source.pull_time, repository, digest))
        try:
            before = await read_pull_time()
            manifest = await copier.call("source", partial(source.manifest, repository, digest))
        except CopyError as error:
            if error.is_transient:
                raise
            continue  # Harbor counts no read that it has refused.
        if manifest is None:
            continue

        deadline = clock.monotonic() + FLUSH_SECONDS
        while await read_pull_time() == before:
            if clock.monotonic() >= deadline:
                return ""
            await asyncio.sleep(min(POLL_SECONDS, FLUSH_SECONDS))
        return f"{repository}@{digest}"
    return ""


def _candidates(
    contents: Mapping[RepositoryName, HarborRepository], projects: Sequence[ProjectExport]
) -> list[_Candidate]:
    """Return the images for which one more pull cannot make Harbor delete another image, in the order to try them."""
    counting = {project.name for project in projects if depends_on_pulls(project, COUNTS_BY_PULL)}
    candidates = []
    for name, repository in contents.items():
        has_counting_rule = project_of(name.value) in counting
        images = [
            _Candidate(has_counting_rule, image.pulled_ms, name, digest) for digest, image in repository.images.items()
        ]
        if images and has_counting_rule:  # The most recently pulled image keeps its place in the order.
            images = [max(images)]
        candidates += images
    return sorted(candidates)


def record_pull_times(client: ApiClient, target: RepositoryName, repository: HarborRepository) -> None:
    """Send the pull times of a repository to its copy in Meridian. Raises the errors of `ApiClient`."""
    pulls = []
    for digest, image in repository.images.items():
        time = datetime.fromtimestamp(image.pulled_ms / 1000, UTC) if image.pulled_ms else None
        pulls.append(ImportedPull(str(digest), time))

    for start in range(0, len(pulls), BATCH_SIZE):
        client.call(import_pull_times, PullTimesRequest(target.value, tuple(pulls[start : start + BATCH_SIZE])))
