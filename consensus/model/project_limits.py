"""The limits that apply to every project: the default quota, the built-in limits, and whether a project must exist.

Every member makes these decisions when it applies a command, so they must never change after their release.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from consensus.model.projects import project_of, repositories_of
from consensus.model.rules import QUOTA_KIND, SETTINGS_KIND, DefaultQuota, ProjectSettings, Quota

PROJECT_LIMIT_KINDS = (QUOTA_KIND, SETTINGS_KIND)
ADVISORY_REPOSITORY = "meridian/advisories"  # The cluster stores advisories here, whatever the settings are.

BUILT_IN_REPOSITORIES = 10_000
BUILT_IN_METADATA_BYTES = 2**30
CREATOR_FACTOR = 4  # The projects that one account has created by pushing share this many limits on metadata.
# A quota with `max_bytes` allows twice that much metadata, and this much more. Only unusual manifests need as much.
MIN_METADATA_BYTES = 4 * 2**20

_CREATOR_PREFIX = "projects of "


class QuotaLimits(NamedTuple):
    """The limits that are in effect for a quota or a project. None means no limit."""

    max_bytes: int | None = None
    max_tags: int | None = None
    max_repositories: int | None = None
    max_metadata_bytes: int | None = None


def limits_of_quota(quota: Quota | DefaultQuota) -> QuotaLimits:
    """Return the limits of a quota. Its `max_bytes` implies a limit on metadata."""
    metadata_bytes = quota.max_metadata_bytes
    if metadata_bytes is None and quota.max_bytes is not None:
        metadata_bytes = min(2 * quota.max_bytes + MIN_METADATA_BYTES, 2**62)
    return QuotaLimits(quota.max_bytes, quota.max_tags, quota.max_repositories, metadata_bytes)


def creator_quota(account: str) -> str:
    """Return the name under which the projects that an account has created by pushing are counted together."""
    return _CREATOR_PREFIX + account


def is_creator_quota(name: str) -> bool:
    """Return whether a name comes from `creator_quota`."""
    return name.startswith(_CREATOR_PREFIX)


def is_project_quota(name: str) -> bool:
    """Return whether a name is `PROJECT/**`, under which a project is counted."""
    return name.endswith("/**") and not is_creator_quota(name)


class ProjectLimits:
    """The resources of PROJECT_LIMIT_KINDS, given as their kind, name and JSON spec.

    A project's own quotas are those that list `PROJECT/**`. Other patterns do not replace the default quota, because
    they leave out some repositories, or because they are shared with projects that they do not name.
    """

    def __init__(self, rows: Sequence[tuple[str, str, bytes]]) -> None:
        self.settings = ProjectSettings()
        self._own_quotas = defaultdict[str, list[Quota]](list)  # By pattern.
        for kind, _, spec in rows:
            if kind == SETTINGS_KIND:
                self.settings = msgspec.json.decode(spec, type=ProjectSettings)
                continue
            quota = msgspec.json.decode(spec, type=Quota)
            for glob in quota.repositories:
                self._own_quotas[glob].append(quota)
        self._default = self.settings.default_quota or DefaultQuota()

    def has_own_quota(self, project: str) -> bool:
        """Return whether a Quota replaces the default quota of a project."""
        return repositories_of(project) in self._own_quotas

    def requires_project(self, repository: str) -> bool:
        """Return whether content can be added to a repository only if its `Project` exists."""
        return self.settings.require_project and repository != ADVISORY_REPOSITORY

    def of(self, repository: str) -> QuotaLimits:
        """Return the limits on a project's total that apply to additions to one of its repositories."""
        project = project_of(repository)
        is_bare = repository == project  # `PROJECT/**` does not match the repository `PROJECT`.
        own = [] if is_bare else self._own_quotas.get(repositories_of(project), [])
        is_exempt = bool(own) or repository == ADVISORY_REPOSITORY
        default = QuotaLimits() if is_exempt else limits_of_quota(self._default)

        repositories = self._default.max_repositories
        if any(quota.max_repositories is not None for quota in own):
            repositories = None
        elif repositories is None:
            repositories = BUILT_IN_REPOSITORIES

        metadata_bytes = self._default.max_metadata_bytes
        if any(quota.max_metadata_bytes is not None for quota in own):
            metadata_bytes = None
        elif metadata_bytes is None:
            metadata_bytes = min(BUILT_IN_METADATA_BYTES, default.max_metadata_bytes or BUILT_IN_METADATA_BYTES)
        return QuotaLimits(default.max_bytes, default.max_tags, repositories, metadata_bytes)

    def of_creator(self) -> QuotaLimits:
        """Return the limits on all projects together that one account has created by pushing."""
        project_bytes = max(BUILT_IN_METADATA_BYTES, self._default.max_metadata_bytes or 0)
        return QuotaLimits(max_metadata_bytes=min(CREATOR_FACTOR * project_bytes, 2**62))
