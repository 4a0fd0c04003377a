"""Resumable SHA-256 and SHA-512, implemented on libcrypto's context structures.

hashlib does not expose its state, so an upload resumed by another process would have to be read again from the first
byte. The contexts of SHA256_Init and related functions are plain memory that can be copied. That interface is
deprecated, so each process tests the layout once. If it is not as expected, this module falls back to hashlib, whose
state cannot be saved.
"""

from __future__ import annotations

import ctypes
import hashlib
import importlib.util
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

ALGORITHMS = ("sha256", "sha512")

_BUFFER_BYTES = 1024  # Several times the larger context, so that a different libcrypto cannot write past the end.
_GUARD_BYTE = b"\xa5"


class RunningHash(Protocol):
    """An incremental hash. It is not thread-safe."""

    @property
    def algorithm(self) -> str:
        """The name of the algorithm, one of ALGORITHMS."""

    def update(self, chunk: bytes) -> None:
        """Hash `chunk` without copying it, releasing the GIL meanwhile."""

    def hexdigest(self) -> str:
        """Return the hash of the input so far. More input may follow."""

    def state(self) -> bytes | None:
        """Return a state for `restore_hash` on this machine, or None if the state cannot be saved."""

    def copy(self) -> RunningHash:
        """Return an independent copy of the hash."""


def new_hash(algorithm: str) -> RunningHash:
    """Return a new hash with no input."""
    functions = _functions(algorithm)
    return ResumableHash(functions) if functions else PlainHash(algorithm)


def restore_hash(algorithm: str, state: bytes | None, size_bytes: int) -> RunningHash | None:
    """Restore a hash from a `state` saved after `size_bytes` of input. Return None if it is unusable."""
    functions = _functions(algorithm) if algorithm in ALGORITHMS else None
    if functions is None or state is None or not functions.layout.is_valid_state(state, size_bytes):
        return None
    return ResumableHash(functions, state)


@dataclass(frozen=True, slots=True)
class _Layout:
    """The layout of a context: hash words, bit count, one input block, and the block's used length."""

    algorithm: str
    context_bytes: int
    words_bytes: int
    count_bytes: int
    block_bytes: int

    def is_valid_state(self, state: bytes, size_bytes: int) -> bool:
        """Return whether the counters in `state` match `size_bytes`.

        This check also ensures that libcrypto stays within the bounds of its input block.
        """
        if len(state) != self.context_bytes:
            return False
        block = self.words_bytes + self.count_bytes
        bits = int.from_bytes(state[self.words_bytes : block], "little")
        (used,) = struct.unpack_from("<I", state, block + self.block_bytes)
        return bits == size_bytes * 8 and used == size_bytes % self.block_bytes


_LAYOUTS = {
    "sha256": _Layout("sha256", context_bytes=112, words_bytes=32, count_bytes=8, block_bytes=64),
    "sha512": _Layout("sha512", context_bytes=216, words_bytes=64, count_bytes=16, block_bytes=128),
}


@dataclass(frozen=True, slots=True)
class _Functions:
    layout: _Layout
    init: Callable[..., int]
    update: Callable[..., int]
    final: Callable[..., int]


class ResumableHash:
    """A RunningHash backed by a libcrypto context."""

    def __init__(self, functions: _Functions, state: bytes | None = None) -> None:
        self._functions = functions
        self._context = ctypes.create_string_buffer(_GUARD_BYTE * _BUFFER_BYTES, _BUFFER_BYTES)
        if state is None:
            functions.init(self._context)
        else:
            ctypes.memmove(self._context, state, len(state))

    @property
    def algorithm(self) -> str:
        """The name of the algorithm, one of ALGORITHMS."""
        return self._functions.layout.algorithm

    def update(self, chunk: bytes) -> None:
        """Hash `chunk` without copying it."""
        self._functions.update(self._context, chunk, len(chunk))

    def hexdigest(self) -> str:
        """Return the hash of the input so far, by finalizing a copy of the context."""
        context = ctypes.create_string_buffer(self._context.raw, _BUFFER_BYTES)
        result = ctypes.create_string_buffer(64)
        self._functions.final(result, context)
        return result.raw[: self._functions.layout.words_bytes].hex()

    def state(self) -> bytes:
        """Return the raw bytes of the context."""
        return self._context.raw[: self._functions.layout.context_bytes]

    def copy(self) -> ResumableHash:
        """Return an independent copy of the hash."""
        return ResumableHash(self._functions, self.state())

    def is_guard_intact(self) -> bool:
        """Return whether libcrypto left the guard bytes after the context unchanged, as it must."""
        size = self._functions.layout.context_bytes
        return self._context.raw[size:] == _GUARD_BYTE * (_BUFFER_BYTES - size)


class PlainHash:
    """A RunningHash backed by hashlib. Its state cannot be saved."""

    def __init__(self, algorithm: str) -> None:
        self._hash = hashlib.new(algorithm)

    @property
    def algorithm(self) -> str:
        """The name of the algorithm, one of ALGORITHMS."""
        return self._hash.name

    def update(self, chunk: bytes) -> None:
        """Hash `chunk`."""
        self._hash.update(chunk)

    def hexdigest(self) -> str:
        """Return the hash of the input so far."""
        return self._hash.hexdigest()

    def state(self) -> bytes | None:
        """Return None, because hashlib does not expose its state."""
        return None

    def copy(self) -> PlainHash:
        """Return an independent copy of the hash."""
        other = PlainHash(self.algorithm)
        other._hash = self._hash.copy()
        return other


@lru_cache
def _functions(algorithm: str) -> _Functions | None:
    try:
        functions = _bind(_libcrypto(), algorithm)
    except OSError, AttributeError:
        return None
    return functions if _passes_self_test(functions) else None


def _libcrypto() -> ctypes.CDLL:
    """Load the libcrypto that hashlib is linked to.

    Loading `_hashlib` is enough, because symbol lookup also searches a library's dependencies.
    """
    spec = importlib.util.find_spec("_hashlib")
    if spec is None or spec.origin is None:
        raise OSError("the _hashlib extension module was not found")
    return ctypes.CDLL(spec.origin)


def _bind(library: ctypes.CDLL, algorithm: str) -> _Functions:
    prefix = algorithm.upper()

    def function(name: str, *arguments: Any) -> Callable[..., int]:
        symbol = library[f"{prefix}_{name}"]
        symbol.argtypes = arguments
        symbol.restype = ctypes.c_int
        return symbol

    return _Functions(
        _LAYOUTS[algorithm],
        init=function("Init", ctypes.c_void_p),
        update=function("Update", ctypes.c_void_p, ctypes.c_char_p, ctypes.c_size_t),
        final=function("Final", ctypes.c_void_p, ctypes.c_void_p),
    )


def _passes_self_test(functions: _Functions) -> bool:
    """Check that saving and restoring the state near block boundaries gives the same hash as hashlib."""
    layout = functions.layout
    message = bytes(range(256)) * 3
    expected = hashlib.new(layout.algorithm, message).hexdigest()
    for split_at in (0, 1, 55, 56, 63, 64, 65, 111, 112, 127, 128, 129, 255, 511, len(message)):
        first = ResumableHash(functions)
        first.update(message[:split_at])
        state = first.state()
        if not first.is_guard_intact() or not layout.is_valid_state(state, split_at):
            return False
        second = ResumableHash(functions, state)
        second.update(message[split_at:])
        if second.hexdigest() != expected or not second.is_guard_intact():
            return False
    return hashlib.new(layout.algorithm, b"").hexdigest() == ResumableHash(functions).hexdigest()
