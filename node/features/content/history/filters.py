"""Turns what a user types into the filters of the pages Changes and Audit into the filters of the API."""

from __future__ import annotations

from typing import NamedTuple

from consensus.model.globs import has_wildcard
from consensus.state.read.events import EventType
from node.client.options import parse_principal
from node.console.references import split_image
from node.console.view import View


class ActivityFilters(NamedTuple):
    """Globs for the repository and the type, an exact tag and actor, and the start of a digest. "" matches all."""

    repositories: str
    tag: str
    digest: str
    types: str
    actor: str


def activity_filters(view: View) -> ActivityFilters:
    """Read the fields `repositories`, `types` and `actor`.

    The repository can be that of an image, such as `demo/web:1.9`. A type without a wildcard, such as `pull`, matches
    any part of a type. The actor can be a login name, such as `rita`, as in the CLI.
    """
    image = split_image(view, view["repositories"])
    types = view["types"].strip().lower()
    if types and not has_wildcard(types) and types not in tuple(EventType):  # A whole type is faster to find.
        types = f"*{types}*"
    return ActivityFilters(image.name, image.tag, image.digest, types, parse_principal(view["actor"].strip()))
