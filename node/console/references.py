"""Reads the image that a user has typed or pasted into a field, in any form in which the console displays one."""

from __future__ import annotations

import re
from typing import NamedTuple

import msgspec

from consensus.errors import InvalidName
from consensus.model.names import RepositoryName, Tag
from node.console.client import Refusal
from node.console.view import View
from node.schemas.api import ErrorDetail
from node.schemas.images import DIGEST_PREFIX_PATTERN, ImageLocations

_DIGEST_START = re.compile(r"@|(?:^|\s)(?=sha(?:256|512):)")  # Tables put a space between a name and its digest.
_DIGEST_PREFIX = re.compile(DIGEST_PREFIX_PATTERN)
_WHOLE_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_PULL_COMMAND = re.compile(r"^\s*[a-z]+ pull (--\S+ )*")
_MAX_NAMED = 3  # Repositories in one message.


class ImageText(NamedTuple):
    """The parts of a reference. An absent part is "". They are not validated, so they can be globs or abbreviated.

    `other_host` is also "" if the host is the console's own. A single word is a `name`, although it may mean a tag.
    """

    other_host: str
    name: str
    tag: str
    digest: str

    @property
    def digest_prefix(self) -> str:
        """The digest, or a single word that could be the start of one, or "" if neither is well-formed."""
        text = self.digest or ("" if self.tag else self.name)
        return text if _DIGEST_PREFIX.fullmatch(text) else ""


def split_image(view: View, text: str) -> ImageText:
    """Split `[SCHEME://][HOST/][NAME][:TAG][@DIGEST]`, which may follow a command such as `docker pull`."""
    other_host, reference = _split_host(view, _PULL_COMMAND.sub("", text))
    tagged_name, *digest = _DIGEST_START.split(reference, maxsplit=1)
    name, _, tag = tagged_name.strip().partition(":")
    return ImageText(other_host, name, tag, "".join(digest))


def read_field(view: View, field: str) -> ImageText:
    """Split a field that must name something in this registry. Raise Refusal if it has another host."""
    image = split_image(view, view[field])
    if image.other_host:
        rest = view[field].strip().partition(f"{image.other_host}/")[2]
        message = f"the host {image.other_host} is not the address of this console"
        raise mistake(field, f"{message}. If it belongs to this cluster, enter {rest} instead.")
    return image


async def find_image(view: View, field: str, within: str = "") -> tuple[str, str]:
    """Return the repository, and the whole digest or else the tag, of the image in a field. Raise Refusal.

    A tag or a digest without a repository is one of the repository `within`. Such a digest is also found elsewhere.
    """
    try:
        repository, reference = await _find_image(view, field, within)
        if not repository:
            raise mistake(field, "enter the repository too, as in team/app:1.0")
        return RepositoryName.parse(repository).value, reference
    except InvalidName as error:
        raise mistake(field, str(error)) from error


async def find_content(view: View, field: str) -> tuple[str, str]:
    """Return the repository in a field, or "", and the whole digest of its image or layer. Raise Refusal."""
    image = read_field(view, field)
    if not image.digest_prefix:
        raise mistake(field, "expected a digest, such as sha256:157f0c2a91be or team/app@sha256:157f0c2a91be")

    repository = image.name if image.digest else ""
    if _WHOLE_DIGEST.fullmatch(image.digest):
        return repository, image.digest

    found = await _search_digests(view, field, image.digest_prefix, repository)
    if not found.digests:
        raise mistake(field, f"no image matches {view[field].strip()}. For a layer, enter its whole digest.", 404)
    return repository, found.digests[0]


def mistake(field: str, message: str, status: int = 400) -> Refusal:
    """Return a refusal that a form shows at one of its fields."""
    return Refusal(status, ErrorDetail("INVALID", message, field))


async def _find_image(view: View, field: str, within: str) -> tuple[str, str]:
    image = read_field(view, field)
    if image.digest and not image.digest_prefix:
        raise mistake(field, "expected a digest or its start, such as sha256:157f0c2a91be")
    if image.name and _WHOLE_DIGEST.fullmatch(image.digest):
        return image.name, image.digest
    if image.digest_prefix and (found := await _find_digest(view, field, image, within)):
        return found
    if image.digest:
        raise mistake(field, f"no image that you may pull matches {view[field].strip()}", 404)

    is_bare_tag = within and not image.tag and "/" not in image.name and image.name != within
    if is_bare_tag:
        return within, Tag.parse(image.name).value
    return image.name or within, Tag.parse(image.tag or "latest").value


async def _find_digest(view: View, field: str, image: ImageText, within: str) -> tuple[str, str] | None:
    """Return the repository and the whole digest of the only image that matches, or None if there is none."""
    if not view.can("pull"):
        return None

    has_repository = image.name and image.digest
    for repository in [image.name] if has_repository else dict.fromkeys((within, "")):
        found = await _search_digests(view, field, image.digest_prefix, repository)
        if len(found.items) > 1:
            names = ", ".join(location.repository for location in found.items[:_MAX_NAMED])
            example = f"{found.items[0].repository}@{image.digest_prefix}"
            raise mistake(field, f"several repositories have this image, such as {names}. Name one, as in {example}.")
        if found.items:
            return found.items[0].repository, found.items[0].digest
    return None


async def _search_digests(view: View, field: str, prefix: str, repository: str) -> ImageLocations:
    response = await view.api.get("search/digests", {"digest": prefix, "within": repository})
    found = msgspec.convert(response, ImageLocations)
    if len(found.digests) > 1:
        raise mistake(field, f"several images match {prefix}. Give more of the digest.")
    return found


def _split_host(view: View, text: str) -> tuple[str, str]:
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
