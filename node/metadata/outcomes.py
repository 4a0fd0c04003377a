"""Proposes commands to the log and turns every outcome other than DONE into a RegistryError.

This module holds the only mapping from outcomes to errors.
"""

from __future__ import annotations

from consensus.proposer import Proposer
from consensus.state.commands.base import Command, CommandResult, ResultReason, ResultStatus
from consensus.state.commands.blobs import DeleteBlob, MountBlob, RecordBlobs
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest
from consensus.state.read.reachability import MAX_REFERENCES
from node.errors import (
    BlobInUse,
    BlobUnknown,
    ManifestIncomplete,
    ManifestInUse,
    ManifestUnknown,
    MediaTypeConflict,
    OutcomeUnknown,
    RegistryError,
    RepositoryUnknown,
    RuleViolated,
    SizeConflict,
    TagConflict,
    TooManyReferences,
)


async def propose_or_raise(proposer: Proposer, command: Command) -> CommandResult:
    """Propose `command` and return its outcome if the status is DONE.

    Raises:
        RegistryError: the state machine rejected the command.
        LogFull, LogUnavailable: propagated from the proposer.
    """
    result = await proposer.propose(command)
    if result.status is ResultStatus.DONE:
        return result
    raise error_for_result(command, result)


def error_for_result(command: Command, result: CommandResult) -> RegistryError:
    """Return the error to raise for an outcome whose status is not DONE."""
    match command, result.reason:
        case (_, ResultReason.RULE_VIOLATED) if result.violation:
            return RuleViolated(result.violation)
        case (_, ResultReason.TAG_MOVED):
            return TagConflict(result.digests[0] if result.digests else None)
        case (PutManifest(), ResultReason.BLOB_UNKNOWN):
            return ManifestIncomplete(result.digests)
        case (PutManifest(), ResultReason.MANIFEST_IN_USE):
            return MediaTypeConflict(command.digest, result.tags)
        case (DeleteManifest(), ResultReason.MANIFEST_IN_USE):
            return ManifestInUse(command.digest, result.tags)
        case (PutManifest() | DeleteManifest(), ResultReason.TOO_MANY_REFERENCES):
            return TooManyReferences(command.digest, MAX_REFERENCES)
        case (MountBlob() | DeleteBlob(), ResultReason.BLOB_UNKNOWN):
            return BlobUnknown(command.repository, command.digest)
        case (MountBlob(), ResultReason.RESOURCE_CHANGED):  # The client uploads the blob instead.
            return BlobUnknown(command.repository, command.digest)
        case (DeleteTag(), ResultReason.TAG_UNKNOWN):
            return ManifestUnknown(command.repository, command.tag)
        case (DeleteManifest(), ResultReason.MANIFEST_UNKNOWN):
            return ManifestUnknown(command.repository, command.digest)
        case (DeleteBlob(), ResultReason.BLOB_IN_USE):
            return BlobInUse(result.digests)
        case (RecordBlobs() | PutManifest(), ResultReason.SIZE_MISMATCH):
            return SizeConflict("the digest is already recorded with a different size")
        case (DeleteTag() | DeleteManifest() | DeleteBlob(), ResultReason.REPOSITORY_UNKNOWN):
            return RepositoryUnknown(command.repository)
        case _:
            return OutcomeUnknown(f"the command was rejected: {result.reason}")
