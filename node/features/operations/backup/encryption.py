"""Encryption of a backup's files with a passphrase.

scrypt (RFC 7914) derives the master key. A file is a random salt followed by blocks in AES-256-GCM, under a key that
depends on that salt and on the file's name. A block's nonce is its number and whether it is the last (the STREAM
construction, as in age). Truncating, reordering and swapping files therefore all fail authentication.
"""

from __future__ import annotations

import hmac
from itertools import product

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from consensus.system import entropy
from consensus.system.text import BYTE_ORDER_MARK
from node.features.operations.backup.streams import Chunks, DamagedContent, regroup

SCRYPT_COST = 2**17  # Needs 128 MiB of memory. Like the sizes below, it is part of the format.
BLOCK_BYTES = 256 * 1024
SALT_BYTES = 16
TAG_BYTES = 16


class BackupCipher:
    """The keys of one destination. Creating them blocks for about half a second."""

    def __init__(self, passphrase: str, salt: bytes) -> None:
        self._master = Scrypt(salt, length=32, n=SCRYPT_COST, r=8, p=1).derive(passphrase.encode())

    def derive(self, purpose: str, value: bytes = b"") -> bytes:
        """Return 32 bytes that reveal neither the master key nor `value`."""
        return hmac.digest(self._master, purpose.encode() + b"\0" + value, "sha256")

    async def encrypt(self, name: str, chunks: Chunks) -> Chunks:
        """Yield the encrypted content of the file `name`."""
        salt = entropy.token_bytes(SALT_BYTES)
        cipher = self._file_cipher(name, salt)
        yield salt

        number = 0
        async for block, is_last in regroup(chunks, BLOCK_BYTES):
            yield cipher.encrypt(_nonce(number, is_last), block, None)
            number += 1

    async def decrypt(self, name: str, chunks: Chunks) -> Chunks:
        """Yield the decrypted content of the file `name`. Raises DamagedContent if it is not authentic."""
        salt = b""

        async def after_salt() -> Chunks:
            nonlocal salt
            async for chunk in chunks:
                needed = SALT_BYTES - len(salt)
                salt += chunk[:needed]
                yield chunk[needed:]

        number = 0
        async for block, is_last in regroup(after_salt(), BLOCK_BYTES + TAG_BYTES):
            cipher = self._file_cipher(name, salt)
            try:
                yield cipher.decrypt(_nonce(number, is_last), block, None)
            except InvalidTag:
                raise DamagedContent("the content fails authentication") from None
            number += 1

    def _file_cipher(self, name: str, salt: bytes) -> AESGCM:
        return AESGCM(self.derive("file", salt + name.encode()))


def spellings_of(passphrase: str) -> list[str]:
    """Return a passphrase, and then the forms in which an existing destination may have received it.

    1.0.0rc2 kept the byte order mark of a file, turned its line endings into LF, and removed all of those at its end.
    It took a variable or a resource's field unchanged.
    """
    unchanged_lines = passphrase.removeprefix(BYTE_ORDER_MARK)
    unix_lines = unchanged_lines.replace("\r\n", "\n").replace("\r", "\n").rstrip("\n")
    forms = product(("", "\n", "\r\n", "\r"), ("", BYTE_ORDER_MARK), (unchanged_lines, unix_lines))
    return list(dict.fromkeys([passphrase, *(mark + lines + ending for ending, mark, lines in forms)]))


def encrypted_size(size_bytes: int) -> int:
    """Return the size of a file after encryption."""
    blocks = max(1, (size_bytes + BLOCK_BYTES - 1) // BLOCK_BYTES)
    return SALT_BYTES + size_bytes + TAG_BYTES * blocks


def _nonce(number: int, is_last: bool) -> bytes:
    return number.to_bytes(11) + bytes([is_last])
