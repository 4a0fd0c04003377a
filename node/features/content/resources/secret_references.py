"""Replaces `{from_env: NAME}` and `{from_file: PATH}` in the secret fields of documents, before the CLI sends them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from consensus.system.text import clean_secret, decode
from node.config.loader import environment, is_valid_string
from node.features.content.resources.documents import InvalidDocuments, SourceDocument
from node.resources.kinds import MAX_SECRET_CHARACTERS
from node.resources.validation import is_secret_reference

_MAX_FILE_BYTES = 4 * MAX_SECRET_CHARACTERS


class _Unresolved(Exception):
    pass


def has_references(documents: Iterable[SourceDocument]) -> bool:
    """Return whether a field of any document is a reference."""
    return any(is_secret_reference(value) for document in documents for value in document.resource.spec.values())


def resolve_references(
    documents: Iterable[SourceDocument], secret_fields: Mapping[str, Collection[str]]
) -> list[SourceDocument]:
    """Return the documents with the secrets in place of the references. `secret_fields` has the fields of each kind.

    Only secret fields are resolved, because the value of any other field can be read back. The server refuses the rest.

    Raises:
        InvalidDocuments: a variable is not set, a file cannot be read, or a secret is empty.
    """
    resolved = []
    errors = []
    for document in documents:
        spec = dict(document.resource.spec)
        for field in secret_fields.get(document.resource.kind, ()):
            if not is_secret_reference(spec.get(field)):
                continue
            try:
                spec[field] = _read_secret(spec[field], Path(document.file).parent)
            except _Unresolved as error:
                errors.append(document.error(f"spec.{field}", str(error)))
        resource = msgspec.structs.replace(document.resource, spec=spec)
        resolved.append(replace(document, resource=resource))

    if errors:
        raise InvalidDocuments(*errors)
    return resolved


def _read_secret(reference: dict[str, Any], directory: Path) -> str:
    """Return the secret as its source has it. The server removes the final line ending."""
    match [*reference.items()]:
        case [("from_env", str(name))]:
            source = f"the environment variable {name}"
            if name not in environment():
                raise _Unresolved(f"{source} is not set")
            secret = environment()[name]
            if not is_valid_string(secret):
                raise _Unresolved(f"{source} is not UTF-8 text")
        case [("from_file", str(path))]:
            source = f"the file {directory / path}"
            secret = _read_file(directory / path)
        case _:
            raise _Unresolved("expected either {from_env: NAME} or {from_file: PATH}")

    if not clean_secret(
        secret
    ).strip():  # CI systems pass a missing secret as empty, which would remove the stored one.
        raise _Unresolved(f"{source} is empty")
    return secret


def _read_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_FILE_BYTES + 1)
        if len(content) > _MAX_FILE_BYTES:
            raise _Unresolved(f"the file {path} is too large for a secret")
        return decode(content, path)
    except OSError as error:
        raise _Unresolved(f"cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise _Unresolved("from_file is not a valid path") from error
