"""The scope of a backup: where it goes, and what the operator has chosen to leave out of it."""

from __future__ import annotations

from dataclasses import dataclass

from consensus.model import globs
from consensus.model.policy import ReplicationPolicy
from node.registry.checks import is_region_allowed


@dataclass(frozen=True, slots=True)
class BackupScope:
    """A backup fails if it lacks anything in its scope.

    Attributes:
        regions: The regions in which the destination may be. The residency rules must allow all of them.
        except_repositories: Globs of the repositories whose blobs are left out.
        without_secrets: Whether the secret keys, the password hashes and the access keys are left out.
    """

    regions: tuple[str, ...]
    except_repositories: tuple[str, ...] = ()
    without_secrets: bool = False

    def includes(self, repository: str) -> bool:
        """Return whether the backup must have the blobs of a repository."""
        return not globs.matches(self.except_repositories, repository)

    def is_copied(self, policy: ReplicationPolicy, repository: str) -> bool:
        """Return whether a repository is included, and no residency rule keeps it from the destination."""
        is_allowed = all(is_region_allowed(policy, repository, region) for region in self.regions)
        return is_allowed and self.includes(repository)
