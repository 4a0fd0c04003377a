"""Requests from the mirror of another registry, whose changes the mirrors of this registry do not pass on."""

from __future__ import annotations

import msgspec

from consensus.model import globs
from consensus.state.read.rows import ResourceRows
from node.access import Forbidden
from node.api.oci.context import Context
from node.http.request import Request
from node.registry.headers import MIRROR_HEADER, MIRROR_KIND

MIRROR_HEADER_NAME = MIRROR_HEADER.lower().encode()


def has_mirror_header(request: Request) -> bool:
    """Return whether a request claims to come from a mirror."""
    return bool(request.header(MIRROR_HEADER_NAME))


async def authorize_mirror(context: Context, request: Request) -> bool:
    """Return whether the changes of an authenticated request are marked as those of a mirror.

    Raises:
        Forbidden: the caller may not set the mark, and the repository is mirrored. Without the mark, the change could
            return to its origin and overwrite a newer one.
    """
    if not has_mirror_header(request):
        return False
    if request.caller.may_act_as_mirror(request.repository):
        return True

    selections = await context.registry.checks.read_local(lambda txn: txn.compiled((MIRROR_KIND,), _repository_globs))
    if any(globs.matches(selection, request.repository) for selection in selections):
        raise Forbidden(
            f"access denied: the header {MIRROR_HEADER} keeps a change from the mirrors of {request.repository}, which "
            f"needs the permission delete. Grant it to {request.caller.name}."
        )
    return False


def _repository_globs(mirrors: ResourceRows) -> list[tuple[str, ...]]:
    return [tuple(msgspec.json.decode(spec)["repositories"]) for _, _, spec in mirrors]
