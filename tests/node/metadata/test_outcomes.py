"""Translation of command results into registry errors."""

from __future__ import annotations

import pytest

from consensus.model.manifest import ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.commands.base import Command, CommandResult, ResultReason, ResultStatus
from consensus.state.commands.blobs import DeleteBlob, MountBlob, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.manifests import DeleteManifest, DeleteTag, PutManifest, StageContent
from node import errors
from node.metadata.outcomes import error_for_result

ONE, TWO = (Digest("sha256", digit * 64) for digit in "12")
APP = RepositoryName("team/app")
PUT = PutManifest(APP, ONE, 0, b"", ManifestFacts("a/b", None, None, (), (), ()), (Tag("v1"),), None, False)
RECORD = RecordBlobs(APP, StoreId("a" * 32), ())


@pytest.mark.parametrize(
    ("command", "reason", "expected"),
    [
        (PUT, ResultReason.TAG_MOVED, errors.TagConflict),
        (PUT, ResultReason.BLOB_UNKNOWN, errors.ManifestIncomplete),
        (PUT, ResultReason.SIZE_MISMATCH, errors.SizeConflict),
        (PUT, ResultReason.STAGE_INCOMPLETE, errors.OutcomeUnknown),
        (PUT, ResultReason.MANIFEST_IN_USE, errors.MediaTypeConflict),
        (PUT, ResultReason.TOO_MANY_REFERENCES, errors.TooManyReferences),
        (DeleteManifest(APP, ONE), ResultReason.MANIFEST_IN_USE, errors.ManifestInUse),
        (DeleteManifest(APP, ONE), ResultReason.TOO_MANY_REFERENCES, errors.TooManyReferences),
        (MountBlob(APP, ONE, None, 0), ResultReason.BLOB_UNKNOWN, errors.BlobUnknown),
        (MountBlob(APP, ONE, None, 0), ResultReason.RESOURCE_CHANGED, errors.BlobUnknown),
        (RECORD, ResultReason.SIZE_MISMATCH, errors.SizeConflict),
        (MountBlob(APP, ONE, None), ResultReason.BLOB_UNKNOWN, errors.BlobUnknown),
        (DeleteTag(APP, Tag("v1"), None), ResultReason.TAG_MOVED, errors.TagConflict),
        (DeleteTag(APP, Tag("v1"), None), ResultReason.TAG_UNKNOWN, errors.ManifestUnknown),
        (DeleteTag(APP, Tag("v1"), None), ResultReason.REPOSITORY_UNKNOWN, errors.RepositoryUnknown),
        (DeleteManifest(APP, ONE), ResultReason.MANIFEST_UNKNOWN, errors.ManifestUnknown),
        (DeleteBlob(APP, ONE), ResultReason.BLOB_UNKNOWN, errors.BlobUnknown),
        (DeleteBlob(APP, ONE), ResultReason.BLOB_IN_USE, errors.BlobInUse),
        (DeleteBlob(APP, ONE), ResultReason.PROPOSER_UNKNOWN, errors.OutcomeUnknown),
        (StageContent(APP, ONE, 0, 1, b"x"), ResultReason.MALFORMED, errors.OutcomeUnknown),
        (RegisterProposer("x"), ResultReason.MALFORMED, errors.OutcomeUnknown),
    ],
)
def test_rejected_command_maps_to_its_registry_error(
    command: Command, reason: ResultReason, expected: type[errors.RegistryError]
) -> None:
    result = CommandResult(ResultStatus.REJECTED, 7, reason=reason, digests=(TWO,), tags=(Tag("needs-it"),))
    error = error_for_result(command, result)
    assert type(error) is expected
    match error:
        case errors.TagConflict():
            assert error.current == TWO
        case errors.ManifestIncomplete():
            assert error.missing == (TWO,)
        case errors.BlobInUse():
            assert error.manifests == (TWO,)
        case errors.ManifestInUse() | errors.MediaTypeConflict():
            assert "needs-it" in str(error)


def test_conflict_on_a_missing_tag_has_no_current_digest() -> None:
    error = error_for_result(PUT, CommandResult(ResultStatus.CONFLICT, 7, reason=ResultReason.TAG_MOVED))
    assert isinstance(error, errors.TagConflict)
    assert error.current is None
