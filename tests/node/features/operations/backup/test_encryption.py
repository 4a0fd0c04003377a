"""Encrypted files decrypt only if they are complete, in order, and under their own name."""

from __future__ import annotations

import pytest

from node.features.operations.backup.encryption import BLOCK_BYTES, SALT_BYTES, TAG_BYTES, BackupCipher, encrypted_size
from node.features.operations.backup.streams import Chunks, DamagedContent, stream_of
from tests.support.content import noise


@pytest.fixture
def cipher(monkeypatch: pytest.MonkeyPatch) -> BackupCipher:
    monkeypatch.setattr("node.features.operations.backup.encryption.SCRYPT_COST", 16)
    return BackupCipher("passphrase", b"salt")


async def _join(chunks: Chunks) -> bytes:
    return b"".join([chunk async for chunk in chunks])


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 2 * BLOCK_BYTES])
async def test_round_trip(cipher: BackupCipher, size: int) -> None:
    content = noise(size)
    sealed = await _join(cipher.encrypt("a", stream_of(content)))

    async def split_within_the_salt() -> Chunks:
        yield sealed[:5]
        yield sealed[5:]

    assert len(sealed) == encrypted_size(size)
    assert sealed != await _join(cipher.encrypt("a", stream_of(content)))
    assert await _join(cipher.decrypt("a", split_within_the_salt())) == content


async def test_tampering_is_detected(cipher: BackupCipher) -> None:
    sealed, step = await _join(cipher.encrypt("a", stream_of(noise(3 * BLOCK_BYTES)))), BLOCK_BYTES + TAG_BYTES
    salt = sealed[:SALT_BYTES]
    one, two, three = (sealed[start : start + step] for start in range(SALT_BYTES, len(sealed), step))
    for content in (b"", salt, salt + one + two, salt + two + one + three, sealed + three, sealed[:-1]):
        with pytest.raises(DamagedContent):
            await _join(cipher.decrypt("a", stream_of(content)))
    for other, name in ((cipher, "b"), (BackupCipher("other", b"salt"), "a")):
        with pytest.raises(DamagedContent):
            await _join(other.decrypt(name, stream_of(sealed)))
