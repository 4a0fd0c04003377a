"""The only module that reads the system's source of randomness."""

import os
import uuid


def token_bytes(count: int) -> bytes:
    """Return `count` cryptographically secure random bytes."""
    return os.urandom(count)


def new_uuid(prefix: str = "") -> str:
    """Return a random UUID (version 4) in canonical form.

    `prefix` replaces the leading characters. It can have the first two groups of hexadecimal digits.
    """
    return prefix + str(uuid.UUID(bytes=os.urandom(16), version=4))[len(prefix) :]


def fraction() -> float:
    """Return a cryptographically secure random number in [0, 1)."""
    return int.from_bytes(os.urandom(6), "big") / (1 << 48)
