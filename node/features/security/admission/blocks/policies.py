"""The policies that hold blocks: one for the cluster, which administrators write, and one for each project."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from consensus.model.globs import matches
from consensus.model.projects import NO_PROJECT, PROJECT_KIND, project_of, qualified_name, repositories_of, split_name
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.access import Action, Caller
from node.errors import Conflict
from node.features.security.admission.kinds import (
    AdmissionPolicy,
    ImageBlock,
    admission_policies,
    block_policy,
)
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.resources.kinds import MAX_SPEC_BYTES
from node.schemas.resources import BLOCK_POLICY_NAME, MANUAL_OWNER


class PolicyChange(NamedTuple):
    """The new blocks of a project's policy, or of the cluster's. `version` is that of the stored policy, or 0."""

    project: str
    version: int
    blocks: Sequence[ImageBlock]
    lifted: Sequence[ImageBlock] = ()

    @property
    def name(self) -> str:
        """The qualified name of the policy."""
        return qualified_name(self.project, BLOCK_POLICY_NAME)

    @property
    def policy(self) -> AdmissionPolicy | None:
        """The policy after the change. Without blocks it is deleted."""
        return block_policy(self.project, self.blocks) if self.blocks else None

    def write(self) -> ResourceWrite:
        """Return the write. Its owner keeps pipelines from pruning the policy."""
        policy = self.policy
        spec = msgspec.json.encode(policy) if policy else None
        return ResourceWrite(ADMISSION_KIND, self.name, spec, self.version, MANUAL_OWNER)


def why_not_block(txn: ReadTxn, caller: Caller, repository: str) -> str:
    """Return why the caller may not block or unblock images in a repository, or "" if it may."""
    if caller.allows(Action.MANAGE):
        return ""

    project = project_of(repository)
    if reason := _why_not_change(caller, project):
        return reason
    if not (matches((repositories_of(project),), repository) and get_resource(txn, PROJECT_KIND, project)):
        return "it is not in a project, so this needs an administrator"
    return ""


def with_block(txn: ReadTxn, project: str, block: ImageBlock) -> PolicyChange:
    """Return the change that adds a block, or gives it a new reason. Raises Conflict if the policy cannot hold it."""
    name = qualified_name(project, BLOCK_POLICY_NAME)
    stored = admission_policies(txn).all.get(name)
    if stored and not stored.blocks:
        raise Conflict(f"blocks are kept in {ADMISSION_KIND} {name}, but another policy has that name; rename it")

    blocks = {(old.digest, old.repository): old for old in (stored.blocks if stored else ())}
    blocks[block.digest, block.repository] = block
    change = PolicyChange(project, _version(txn, name), list(blocks.values()))
    if len(msgspec.json.encode(change.policy)) > MAX_SPEC_BYTES:
        raise Conflict(f"{ADMISSION_KIND} {name} has no room for another block; delete an old image, and unblock it")
    return change


def without_blocks(txn: ReadTxn, caller: Caller, digest: str, repository: str | None) -> list[PolicyChange]:
    """Return the changes that lift the caller's blocks of a digest: all of them, or those of only one repository."""
    changes = []
    for name, policy in sorted(admission_policies(txn).all.items()):
        project, short_name = split_name(name)
        if short_name != BLOCK_POLICY_NAME or _why_not_change(caller, project):
            continue

        kept = [old for old in policy.blocks if old.digest != digest or repository not in (None, old.repository)]
        if len(kept) < len(policy.blocks):
            lifted = [old for old in policy.blocks if old not in kept]
            changes.append(PolicyChange(project, _version(txn, name), kept, lifted))
    return changes


def project_for(caller: Caller, repository: str) -> str:
    """Return the project whose policy gets a caller's block. No maintainer can lift that of an administrator."""
    return NO_PROJECT if caller.allows(Action.MANAGE) else project_of(repository)


def _why_not_change(caller: Caller, project: str) -> str:
    return caller.why_not_manage(ADMISSION_KIND, qualified_name(project, BLOCK_POLICY_NAME), {})


def _version(txn: ReadTxn, name: str) -> int:
    stored = get_resource(txn, ADMISSION_KIND, name)
    return stored.version if stored else 0
