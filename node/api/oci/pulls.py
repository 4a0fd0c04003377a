"""Describes a request for a manifest as a `Pull`, for both the handlers and the fast path."""

from __future__ import annotations

from collections.abc import Mapping

from node.access import Action, Caller
from node.api.oci.mirrors import MIRROR_HEADER_NAME
from node.api.oci.upstreams import accepts_one_type, skips_existing_images
from node.registry.pulls import MAX_CLIENT_CHARACTERS


def client_of(headers: Mapping[bytes, bytes]) -> bytes:
    """Return the value of `Pull.client`."""
    return headers.get(b"user-agent", b"")[:MAX_CLIENT_CHARACTERS]


def is_use(caller: Caller, repository: str, headers: Mapping[bytes, bytes], *, is_head: bool) -> bool:
    """Return the value of `Pull.is_use`. A client that may not push cannot hide its pulls with headers."""
    is_existence_check = is_head and (accepts_one_type(headers) or skips_existing_images(headers))
    if is_existence_check or MIRROR_HEADER_NAME in headers:
        return not caller.allows(Action.PUSH, repository)
    return True
