"""Small valid commands for tests that check how a command is delivered rather than what it does."""

from consensus.model.names import RepositoryName, StoreId
from consensus.state.commands.blobs import BlobDescriptor, MountBlob, RecordBlobs
from consensus.state.commands.manifests import PutStagedManifest, StageContent
from tests.support.content import numbered_digest, typed_digest

REPOSITORY = RepositoryName.parse("team/app")
STORE = StoreId("0" * 32)


def record(number: int, repository: RepositoryName = REPOSITORY) -> RecordBlobs:
    """Return a command that records blob `number`. Its result has `created` set only the first time."""
    return RecordBlobs(repository, STORE, (BlobDescriptor(numbered_digest(number), 10 + number),))


def mount(number: int) -> MountBlob:
    """Return a command that mounts blob `number`. Its result is NOT_FOUND unless the blob was recorded."""
    return MountBlob(REPOSITORY, numbered_digest(number), None)


def staged_put(repository: RepositoryName, encoded: bytes) -> tuple[StageContent, StageContent, PutStagedManifest]:
    """Return the commands that stage an encoded `PutManifest` in two parts, however small it is, and apply it."""
    digest, half = typed_digest(encoded), len(encoded) // 2
    return (
        StageContent(repository, digest, 0, 2, encoded[:half]),
        StageContent(repository, digest, 1, 2, encoded[half:]),
        PutStagedManifest(repository, digest),
    )
