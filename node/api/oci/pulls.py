"""Describes a request for a manifest as a `Pull`, for both the handlers and the fast path."""

from __future__ import annotations

from collections.abc import Mapping

from consensus.model.names import Digest
from node.access import Action, Caller
from node.api.oci.mirrors import MIRROR_HEADER_NAME
from node.api.oci.upstreams import accepts_one_type, skips_existing_images
from node.registry.pulls import MAX_CLIENT_CHARACTERS, Pull


def describe_pull(  # noqa: PLR0913, PLR0917
    caller: Caller,
    address: str,
    method: str,
    headers: Mapping[bytes, bytes],
    repository: str,
    tag: str,
    digest: Digest,
    warning: str = "",
) -> Pull:
    """Return the `Pull` of a request. A client that may not push cannot hide its use of an image with headers."""
    is_head = method == "HEAD"
    is_existence_check = is_head and (accepts_one_type(headers) or skips_existing_images(headers))
    is_pushing = (is_existence_check or MIRROR_HEADER_NAME in headers) and caller.allows(Action.PUSH, repository)
    client = headers.get(b"user-agent", b"")[:MAX_CLIENT_CHARACTERS]
    return Pull(repository, str(digest), tag, caller.name, address, client, is_head, not is_pushing, warning)
