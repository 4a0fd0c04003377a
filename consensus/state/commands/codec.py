"""The msgpack encoding of commands, envelopes and results, which msgspec derives from their types.

Decoding is strict: an unknown command or field is an error, and names go through the parsers of
`consensus.model.names`. For any input, decoding either returns a value or raises `InvalidCommand`, and its memory use
is proportional to the size of the input, which `MAX_BULK_COMMAND_BYTES` or the size of staged content limits.
"""

from __future__ import annotations

import hashlib
import operator
from functools import reduce
from types import ModuleType
from typing import Any

import msgspec
from msgspec.structs import replace

from consensus.errors import DECODE_ERRORS, InvalidCommand
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands import (
    blobs,
    cluster,
    drills,
    events,
    images,
    intents,
    manifests,
    repositories,
    resources,
    scans,
    usage,
)
from consensus.state.commands.base import MAX_BULK_COMMAND_BYTES, MAX_COMMAND_BYTES, Command, CommandResult, Envelope
from consensus.state.commands.manifests import (
    MAX_PARTS,
    MAX_STAGED_PART_BYTES,
    PutManifest,
    PutStagedManifest,
    StageContent,
)

_ENVELOPE_BYTES = 2048  # More than the other fields of an envelope can take.
_MAX_ENTRY_BYTES = MAX_BULK_COMMAND_BYTES + _ENVELOPE_BYTES
_MAX_STAGED_BYTES = MAX_PARTS * MAX_STAGED_PART_BYTES
_CONTENT_HEADER_BYTES = 8


def _encode_name(name: object) -> bytes | str:
    if isinstance(name, Digest):
        return name.packed
    if isinstance(name, RepositoryName | Tag):
        return name.value
    raise TypeError(f"a command cannot contain a {type(name).__name__}")


def _decode_name(name_type: Any, value: object) -> Any:
    if name_type is Digest and isinstance(value, bytes):
        return Digest.from_bytes(value)
    if name_type is not Digest and isinstance(value, str):
        return name_type.parse(value)
    raise TypeError(f"expected an encoded {name_type.__name__}")


def _commands_in(module: ModuleType) -> list[type[Command]]:
    classes = (value for value in vars(module).values() if isinstance(value, type))
    return [class_ for class_ in classes if issubclass(class_, Command) and class_.__module__ == module.__name__]


_COMMAND_MODULES = (blobs, cluster, drills, events, images, intents, manifests, repositories, resources, scans, usage)
COMMAND_TYPES = tuple(command for module in _COMMAND_MODULES for command in _commands_in(module))

_ANY_COMMAND: Any = reduce(operator.or_, COMMAND_TYPES)
_ENCODER = msgspec.msgpack.Encoder(enc_hook=_encode_name)
_COMMANDS: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(_ANY_COMMAND, dec_hook=_decode_name)
_ENVELOPES = msgspec.msgpack.Decoder(Envelope[_ANY_COMMAND], dec_hook=_decode_name)
_PUTS = msgspec.msgpack.Decoder(PutManifest, dec_hook=_decode_name)
_RESULTS = msgspec.msgpack.Decoder(CommandResult, dec_hook=_decode_name)


def encode(envelope: Envelope[Command]) -> bytes:
    """Encode an envelope as the payload of a log entry.

    The payload is decoded again as a check, because an entry that does not decode would stop every member.

    Raises:
        InvalidCommand: a field is invalid, or the command is larger than its `max_bytes`.
    """
    payload = _encode(envelope, envelope.command.max_bytes + _ENVELOPE_BYTES)
    decode(payload)
    return payload


def decode(payload: bytes) -> Envelope[Command]:
    """Decode the payload of a log entry.

    Raises:
        InvalidCommand: the payload is not an envelope as written by `encode`.
    """
    return _decode(_ENVELOPES, payload)


def encode_command(command: Command) -> bytes:
    """Encode a command without an envelope, to send it to the process that will propose it.

    Raises:
        InvalidCommand: the encoded command is larger than its `max_bytes`.
    """
    return _encode(command, command.max_bytes)


def decode_command(payload: bytes) -> Command:
    """Decode a command that has no envelope.

    Raises:
        InvalidCommand: the payload is not a command as written by `encode_command`.
    """
    return _decode(_COMMANDS, payload)


def encode_result(result: CommandResult) -> bytes:
    """Encode a result, to store it in the state or send it to the proposer."""
    return _ENCODER.encode(result)


def decode_result(payload: bytes) -> CommandResult:
    """Decode a result.

    Raises:
        InvalidCommand: the payload is not a result as written by `encode_result`.
    """
    return _decode(_RESULTS, payload)


def command_name(command: Command) -> str:
    """Return the name that identifies the command's type in the log and in metric labels."""
    return str(command.__struct_config__.tag)


def split_manifest(command: PutManifest) -> tuple[Command, ...]:
    """Return the commands that write a manifest and its content to the log, in the order to propose them.

    A command that fits in one entry is returned alone. Otherwise the content is split into `StageContent` commands,
    followed by the `PutManifest` without content. If that is still too large, it is staged as well. The result of the
    last command is the result of the push.
    """
    content = command.content or b""
    without_content = replace(command, content=None)
    encoded = _encode(without_content, _MAX_STAGED_BYTES)
    if not content or len(encoded) + len(content) + _CONTENT_HEADER_BYTES <= MAX_COMMAND_BYTES:
        return (command,)
    staged = _stage(command.repository, command.digest, content)
    if len(encoded) <= MAX_COMMAND_BYTES:
        return (*staged, without_content)
    digest = Digest("sha256", hashlib.sha256(encoded).hexdigest())
    return (*staged, *_stage(command.repository, digest, encoded), PutStagedManifest(command.repository, digest))


def decode_staged_put(payload: bytes) -> PutManifest:
    """Decode a `PutManifest` that `split_manifest` has staged.

    Raises:
        InvalidCommand: the payload is not such a command.
    """
    return _decode(_PUTS, payload, _MAX_STAGED_BYTES)


def _stage(repository: RepositoryName, digest: Digest, content: bytes) -> list[StageContent]:
    size = MAX_STAGED_PART_BYTES
    pieces = [content[start : start + size] for start in range(0, len(content), size)]
    return [StageContent(repository, digest, part, len(pieces), piece) for part, piece in enumerate(pieces)]


def _encode(value: object, max_bytes: int) -> bytes:
    try:
        payload = _ENCODER.encode(value)
    except (TypeError, OverflowError, UnicodeError) as error:
        raise InvalidCommand(f"invalid command: {error}") from error
    _check_size(payload, max_bytes)
    return payload


def _decode[T](decoder: msgspec.msgpack.Decoder[T], payload: bytes, max_bytes: int = _MAX_ENTRY_BYTES) -> T:
    _check_size(payload, max_bytes)
    try:
        return decoder.decode(payload)
    except DECODE_ERRORS as error:
        raise InvalidCommand(f"invalid command: {str(error)[:300]}") from error


def _check_size(payload: bytes, max_bytes: int) -> None:
    if len(payload) > max_bytes:
        raise InvalidCommand(f"command is too large: {len(payload)} bytes, the limit is {max_bytes}")
