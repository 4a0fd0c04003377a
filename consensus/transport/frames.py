"""The wire encoding of transport frames.

A frame is either a message (one msgpack map) or a heartbeat (the byte 0xc1, which msgpack never uses, and an 8-byte
number).

All input is bounded while it is decoded. The transport limits the frame size. This module limits the length of each
list and map and the total number of elements, and rejects extension types. msgpack limits the nesting depth to 1,024.
"""

from __future__ import annotations

from typing import Any

import msgpack

from consensus.transport.handshake import StreamRejected
from consensus.transport.port import MAX_ELEMENTS, MAX_FRAME_BYTES, MAX_LENGTH, Message

HEARTBEAT_FRAME_BYTES = 9
_HEARTBEAT_PREFIX = b"\xc1"


def encode(message: Message) -> bytes:
    """Encode a message as a frame.

    Raises:
        ValueError, TypeError, OverflowError: msgpack cannot represent the message, or it exceeds MAX_FRAME_BYTES.
    """
    frame: bytes = msgpack.packb(message, use_bin_type=True)
    if len(frame) > MAX_FRAME_BYTES:
        raise ValueError(f"message too large: {len(frame)} bytes, the limit is {MAX_FRAME_BYTES}")
    return frame


def decode(frame: bytes) -> Message:
    """Decode a frame into a message. Lists are decoded as tuples.

    Raises:
        StreamRejected: the frame is malformed or exceeds a limit.
    """
    if len(frame) > MAX_FRAME_BYTES:
        raise StreamRejected.bad_frame("the frame is too long")

    budget = _ElementBudget()
    try:
        message = msgpack.unpackb(
            frame,
            use_list=False,
            raw=False,
            max_array_len=MAX_LENGTH,
            max_map_len=MAX_LENGTH,
            max_ext_len=0,
            list_hook=budget.spend,
            object_hook=budget.spend,
        )
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise StreamRejected.bad_frame("the frame is not valid msgpack, or exceeds the decoding limits") from error
    if not isinstance(message, dict) or not all(isinstance(key, str) for key in message):
        raise StreamRejected.bad_frame("the frame is not a map with string keys")
    return message


def heartbeat_frame(number: int) -> bytes:
    """Return a heartbeat frame, which the receiver echoes unchanged.

    Number 0 means that the stream is accepted.
    """
    return _HEARTBEAT_PREFIX + number.to_bytes(8)


def is_heartbeat(frame: bytes) -> bool:
    """Return whether the frame is a heartbeat.

    Raises:
        StreamRejected: the frame starts like a heartbeat but has the wrong length.
    """
    if frame[:1] != _HEARTBEAT_PREFIX:
        return False
    if len(frame) != HEARTBEAT_FRAME_BYTES:
        raise StreamRejected.bad_frame("the heartbeat frame has the wrong length")
    return True


class _ElementBudget:
    def __init__(self) -> None:
        self._remaining = MAX_ELEMENTS

    def spend(self, container: Any) -> Any:
        self._remaining -= 1 + len(container)
        if self._remaining < 0:
            raise ValueError("too many elements")
        return container
