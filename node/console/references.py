"""Reads the image that a user has typed or pasted into a field, in any form in which the console displays one."""

from __future__ import annotations

import re
from typing import NamedTuple

from node.console.view import View

_DIGEST_START = re.compile(r"@|(?:^|\s)(?=sha(?:256|512):)")  # Tables put a space between a name and its digest.


class ImageText(NamedTuple):
    """The parts of a reference. An absent part is "". They are not validated, so they can be globs or abbreviated.

    `other_host` is also "" if the host is the console's own. A single word is a `name`, although it may mean a tag.
    """

    other_host: str
    name: str
    tag: str
    digest: str


def split_image(view: View, text: str) -> ImageText:
    """Split `[SCHEME://][HOST/][NAME][:TAG][@DIGEST]`."""
    other_host, reference = split_host(view, text)
    tagged_name, *digest = _DIGEST_START.split(reference, maxsplit=1)
    name, _, tag = tagged_name.strip().partition(":")
    return ImageText(other_host, name, tag, "".join(digest))


def split_host(view: View, text: str) -> tuple[str, str]:
    """Return the host, which is "" if it is absent or the console's own, and the rest of the reference.

    Another first segment is a host only with a scheme or a port, because the name of a repository can have dots.
    """
    scheme, _, reference = text.strip().rpartition("://")
    first_segment, has_slash, rest = reference.partition("/")
    if not has_slash:
        return "", reference

    own_hosts = {_canonical(view.host), _canonical(view.origin.partition("://")[2])}
    if _canonical(first_segment) in own_hosts:
        return "", rest
    return (first_segment, rest) if scheme or ":" in first_segment else ("", reference)


def _canonical(host: str) -> str:
    name, separator, port = host.lower().removesuffix(":443").partition(":")
    return ("127.0.0.1" if name == "localhost" else name) + separator + port
