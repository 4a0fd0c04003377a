"""Parses the images and repositories that commands take, which users often paste with the registry's host.

The syntax is `[SCHEME://][HOST[:PORT]/]REPOSITORY[:TAG][@DIGEST]`. A host must be an address of the cluster to which
the command is connected. It never selects a server, so a pasted name cannot send credentials elsewhere.

Every function raises UsageError if the text is malformed or ambiguous, or if it names another registry.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import urlsplit

import click

from consensus.errors import InvalidName
from consensus.model import globs
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from node.client.api import ApiClient
from node.client.connection import cluster_urls, region_urls
from node.client.logins import read_logins
from node.client.output import warn
from node.schemas.images import DIGEST_PREFIX_PATTERN, ImageLocations

_SHORT_DIGEST = re.compile(r"sha(256|512):[0-9a-f]{12}")
_FULL_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_DIGEST_PREFIX = re.compile(DIGEST_PREFIX_PATTERN)
_RUNTIME_SCHEME = re.compile(r"^docker-pullable://")
_SCHEME = re.compile(r"(?:docker|oci|https?)://")
_HOST = re.compile(r"(?P<name>[A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{1,5}))?")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_SYNTAX = "expected REPOSITORY:TAG or REPOSITORY@DIGEST, with or without the registry's host"


class ReferenceParts(NamedTuple):
    """The parts of a reference after its host. An absent part is "". They are not validated, so they can be globs."""

    repository: str
    tag: str
    digest: str


class FoundImages(NamedTuple):
    """The result of `find_images`.

    Attributes:
        digest: The whole digest, or the given one if no image matches.
        repository: The repository that the text names, or "". It need not have the image.
        locations: All repositories that have the image and that the user may pull.
    """

    digest: str
    repository: str
    locations: ImageLocations


def parse_image(client: ApiClient, text: str) -> tuple[RepositoryName, Reference]:
    """Parse the reference of an image. As in Docker, the default tag is `latest`, and a digest overrides a tag.

    The digest may be abbreviated, as it is in tables.
    """
    parts = split_reference(client, text)
    repository = _validated(RepositoryName.parse, parts.repository)
    tag = _validated(Tag.parse, parts.tag or "latest")
    if _SHORT_DIGEST.fullmatch(parts.digest):
        return repository, _complete_digest(client, repository, parts.digest)
    return repository, _validated(Digest.parse, parts.digest) if parts.digest else tag


def with_whole_digest(client: ApiClient, text: str) -> str:
    """Return a reference without a host as it is, unless its digest is abbreviated as in tables."""
    name, _, digest = text.partition("@")
    if not _SHORT_DIGEST.fullmatch(digest):
        return text
    repository = _validated(RepositoryName.parse, name.partition(":")[0])
    return f"{name}@{_complete_digest(client, repository, digest)}"


def find_images(client: ApiClient, text: str) -> FoundImages | None:
    """Find the repositories and tags of the image that a digest names, or return None if the text has no digest.

    The digest may be abbreviated, may lack its algorithm, and may follow a repository as it does in the status of a
    pod. A whole digest names the same content everywhere, so any host may precede its repository.

    Raises:
        ClickException: an abbreviated digest matches several images.
    """
    name, _, prefix = _RUNTIME_SCHEME.sub("docker://", text.strip()).rpartition("@")
    prefix = prefix if name else prefix.removeprefix("docker://")
    if not _DIGEST_PREFIX.fullmatch(prefix):
        return None

    if name and not _FULL_DIGEST.fullmatch(prefix):
        repository = _validated(RepositoryName.parse, split_reference(client, name).repository)
        digest = str(_complete_digest(client, repository, prefix))
        return FoundImages(digest, repository.value, _search_digests(client, digest, ""))

    locations = _search_digests(client, prefix, "")
    if name:
        return FoundImages(prefix, _named_repository(client, name, locations), locations)
    if locations.digests:
        return FoundImages(locations.digests[0], "", locations)

    may_be_repository = ":" not in prefix and len(prefix) < 64
    return None if may_be_repository else FoundImages(prefix, "", locations)


def _named_repository(client: ApiClient, name: str, locations: ImageLocations) -> str:
    """Return the repository before a digest. A pod can know the registry by another host, or use it as a mirror."""
    first_segment, has_slash, rest = _SCHEME.sub("", name).partition("/")
    has_host = has_slash and ("." in first_segment or ":" in first_segment or first_segment == "localhost")
    if not (has_host and locations.items):
        return _validated(RepositoryName.parse, split_reference(client, name).repository).value

    path, _, _ = rest.partition(":")
    repositories = {location.repository for location in locations.items}
    for repository in (path, f"{first_segment}/{path}"):
        if repository in repositories:
            return repository
    warn(f"{path} does not have the image, so only the digest is used")
    return ""


def _complete_digest(client: ApiClient, repository: RepositoryName, prefix: str) -> Digest:
    digests = _search_digests(client, prefix, repository.value).digests
    if not digests:
        raise click.ClickException(f"{repository}@{prefix} matches 0 images; see `meridian image list`")
    return Digest.parse(digests[0])


def _search_digests(client: ApiClient, prefix: str, repository: str) -> ImageLocations:
    response = client.request("GET", "search/digests", [("digest", prefix), ("within", repository)], None)
    locations = client.decode(response, ImageLocations)
    if len(locations.digests) > 1:
        candidates = "".join(f"\n  {digest}" for digest in locations.digests)
        raise click.ClickException(f"{prefix} matches several images; use one of these digests:{candidates}")
    return locations


def repository_of(client: ApiClient, text: str) -> RepositoryName:
    """Parse a repository for a command that only reads it. A tag or a digest is ignored. Raises InvalidName."""
    return RepositoryName.parse(split_reference(client, text).repository)


def parse_repositories(client: ApiClient, text: str) -> str:
    """Return a repository or a glob without its host. A tag is refused, because the command affects other tags too."""
    parts = split_reference(client, text)
    if parts.tag or parts.digest:
        raise click.UsageError(f"{text} is one image, but this applies to a whole repository: use {parts.repository}")
    return parts.repository


def split_reference(client: ApiClient, text: str) -> ReferenceParts:
    """Remove the host from a reference, and split the rest. Only an empty text has an empty repository."""
    name, has_digest, digest = without_host(client, text).partition("@")
    repository, has_tag, tag = name.partition(":")
    if (text and not repository) or (has_tag and not tag) or (has_digest and not digest):
        raise click.UsageError(f"{text!r} is incomplete; {_SYNTAX}")
    return ReferenceParts(repository, tag, digest)


def without_host(client: ApiClient, text: str) -> str:
    """Return a reference without its scheme and its host."""
    text = text.strip()
    scheme = _SCHEME.match(text)
    first_segment, has_slash, rest = text[scheme.end() if scheme else 0 :].partition("/")
    host = _HOST.fullmatch(first_segment) if has_slash else None
    if host is None:
        if "://" in text:
            raise click.UsageError(f"{text!r} is not a reference; {_SYNTAX}")
        return text

    is_certainly_host = scheme or ":" in first_segment
    if not (is_certainly_host or "." in first_segment or first_segment == "localhost"):
        return text

    if any(_is_address_of(host, url) for url in cluster_urls(client)):
        if not is_certainly_host and _is_repository(client, text):
            raise click.UsageError(
                f"{text} is ambiguous, because the name of a repository starts with the registry's host; "
                f"use {rest} or docker://{first_segment}/{text}"
            )
        return rest

    if is_certainly_host or any(_is_address_of(host, login.server) for login in read_logins().logins):
        raise click.UsageError(
            f"{text} is on {first_segment}, but this command is connected to {client.server}; "
            f"add --server {first_segment}, or use {rest} if that is the same cluster"
        )
    if not globs.has_wildcard(text) and not _is_repository(client, text):
        warn(f"{first_segment} is not the address of {client.server}, so it counts as a part of the repository's name")
    return text


def region_of(client: ApiClient, text: str) -> str:
    """Return the region that the host of a valid reference stands for, or "" for that of the connected server."""
    first_segment, has_slash, _ = _SCHEME.sub("", text.strip()).partition("/")
    host = _HOST.fullmatch(first_segment) if has_slash else None
    if host is None:
        return ""
    return next((region for url, region in region_urls(client).items() if _is_address_of(host, url)), "")


def _is_address_of(host: re.Match[str], url: str) -> bool:
    server = urlsplit(url)
    default_port = _DEFAULT_PORTS.get(server.scheme)
    port = int(host["port"]) if host["port"] else default_port
    return _canonical(host["name"]) == _canonical(server.hostname or "") and port == (server.port or default_port)


def _canonical(host_name: str) -> str:
    name = host_name.strip("[]").lower()
    return "127.0.0.1" if name == "localhost" else name


def _is_repository(client: ApiClient, text: str) -> bool:
    """Return whether the whole text, apart from a tag or a digest, may select a repository that the user can see."""
    name = re.split("[:@]", text)[0]
    if globs.has_wildcard(name):
        return bool(client.first_repository(globs.literal_prefix(name)))

    try:
        repository = RepositoryName.parse(name)
    except InvalidName:
        return False
    return client.first_repository(repository.value) == repository.value


def _validated[T](parse: Callable[[str], T], text: str) -> T:
    try:
        return parse(text)
    except InvalidName as error:
        raise click.UsageError(f"{error}; {_SYNTAX}") from error
