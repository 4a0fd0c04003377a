"""The limits of a project: its quota or the default one, the built-in limits, and whether a project must exist.

Every member makes these decisions when it applies a command, so they must never change after their release.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from consensus.model.manifest import MAX_INTEGER
from consensus.model.projects import project_of
from consensus.model.rules import DefaultQuota, ProjectSettings, Quota

ADVISORY_REPOSITORY = "meridian/advisories"  # The cluster stores advisories here, whatever the settings are.

BUILT_IN_REPOSITORIES = 10_000
BUILT_IN_METADATA_BYTES = 2**30
CREATOR_FACTOR = 4  # The projects that one account has created by pushing share this many limits on metadata.
# A quota with `max_bytes` allows twice that much metadata, and this much more. Only unusual manifests need as much.
MIN_METADATA_BYTES = 4 * 2**20

_CREATOR_PREFIX = "projects of "
_NO_QUOTA = DefaultQuota()


class QuotaLimits(NamedTuple):
    """The limits that are in effect for a project. None means no limit."""

    max_bytes: int | None = None
    max_tags: int | None = None
    max_repositories: int | None = None
    max_metadata_bytes: int | None = None

    def for_undo(self) -> QuotaLimits:
        """Return the limits for the undo of a deletion, which are twice as high."""
        return QuotaLimits(*(None if limit is None else min(2 * limit, MAX_INTEGER) for limit in self))


def creator_quota(account: str) -> str:
    """Return the name under which the projects that an account has created by pushing are counted together."""
    return _CREATOR_PREFIX + account


def is_creator_quota(name: str) -> bool:
    """Return whether a name comes from `creator_quota`."""
    return name.startswith(_CREATOR_PREFIX)


def project_settings(rows: Sequence[tuple[str, str, bytes]]) -> ProjectSettings:
    """Decode the cluster's settings from their kind, name and JSON spec. Without a row, return the defaults."""
    if not rows:
        return ProjectSettings()
    _, _, spec = rows[-1]
    return msgspec.json.decode(spec, type=ProjectSettings)


class ProjectLimits:
    """The limits of all projects, which follow from the cluster's settings and from the quotas by project."""

    def __init__(self, settings: ProjectSettings, quotas: Mapping[str, Quota]) -> None:
        self.settings = settings
        self.quotas = quotas
        self._default = settings.default_quota or _NO_QUOTA

    def has_own_quota(self, project: str) -> bool:
        """Return whether a Quota replaces the default quota of a project."""
        return project in self.quotas

    def requires_project(self, repository: str) -> bool:
        """Return whether content can be added to a repository only if its `Project` exists."""
        return self.settings.require_project and repository != ADVISORY_REPOSITORY

    def of(self, repository: str) -> QuotaLimits:
        """Return the limits on a project's total, given the project or the repository to which content is added."""
        default = _NO_QUOTA if repository == ADVISORY_REPOSITORY else self._default
        quota = self.quotas.get(project_of(repository), default)
        return QuotaLimits(
            quota.max_bytes, quota.max_tags, self._max_repositories(quota), self._max_metadata_bytes(quota)
        )

    def of_creator(self) -> QuotaLimits:
        """Return the limits on all projects together that one account has created by pushing."""
        project_bytes = max(BUILT_IN_METADATA_BYTES, self._default.max_metadata_bytes or 0)
        return QuotaLimits(max_metadata_bytes=min(CREATOR_FACTOR * project_bytes, 2**62))

    def _max_repositories(self, quota: DefaultQuota) -> int:
        candidates = (quota.max_repositories, self._default.max_repositories, BUILT_IN_REPOSITORIES)
        return next(limit for limit in candidates if limit is not None)

    def _max_metadata_bytes(self, quota: DefaultQuota) -> int:
        if quota.max_metadata_bytes is not None:
            return quota.max_metadata_bytes

        limit_bytes = self._default.max_metadata_bytes
        if limit_bytes is None:
            limit_bytes = BUILT_IN_METADATA_BYTES
        if quota.max_bytes is None:
            return limit_bytes
        return min(limit_bytes, 2 * quota.max_bytes + MIN_METADATA_BYTES)
