"""An OCI image layout as the source or the target of a copy (OCI image specification 1.1, image-layout.md).

One layout holds many repositories. A tag is an entry of index.json with the name REPOSITORY:TAG, and a referrer is an
entry without a name. A layout is not trusted: all content is verified, and no file outside the directory is opened.

All repositories share the files of a layout, and a manifest can mention any digest. An export therefore records what
each repository had in CONTENTS_FILE, so that an import does not give it the images of another one. Without that
record, a repository is refused if it would get content that another one has too, and that it may only have mentioned.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, BinaryIO

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidManifest, InvalidName
from consensus.model.manifest import MAX_MANIFEST_BYTES, OCI_INDEX, is_opaque, parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag, parse_media_type
from consensus.model.tag_order import UNDATED, TagAge
from consensus.system import atomic_file, disk
from consensus.system.directories import make_directory
from consensus.system.locks import flock, has_flock, portable_lock
from node.features.external.client.client import RemoteManifest
from node.features.external.client.session import RemoteError
from node.features.external.client.tag_times import RecordedTag, format_time
from node.registry.headers import parse_time

# A layout at all of these limits needs less than 1 GiB of memory.
MAX_INDEX_BYTES = 80 * 1024 * 1024
MAX_ENTRIES = 200_000
CONTENTS_FILE = "meridian-contents.json"
MAX_CONTENTS_BYTES = 80 * 1024 * 1024
CHUNK_BYTES = 1024 * 1024
UNNAMED = RepositoryName("")  # The repository of the entries that name none.

_NAME = "org.opencontainers.image.ref.name"
_FULL_NAME = "io.containerd.image.name"
_REPOSITORY = "io.meridian.repository"
_TAG_TIME = "io.meridian.tag.time"
_HOST = re.compile(r"^([^/.:]*[.:][^/]*|localhost)/")
_SPLIT_ADVICE = "Export fewer repositories into each directory"

# Nothing is decoded from a few bytes into a much larger object, so the size of a file bounds the memory for it.
_DigestText = Annotated[str, msgspec.Meta(min_length=len("sha256:") + 64)]


class _Annotations(msgspec.Struct, gc=False):
    name: str = msgspec.field(default="", name=_NAME)
    full_name: str = msgspec.field(default="", name=_FULL_NAME)
    repository: str = msgspec.field(default="", name=_REPOSITORY)
    tag_time: str | None = msgspec.field(default=None, name=_TAG_TIME)


class _Entry(msgspec.Struct, rename="camel", gc=False):
    digest: _DigestText
    media_type: str
    annotations: _Annotations | None = None


class _Index(msgspec.Struct):
    manifests: list[_Entry] | None


class _RawIndex(msgspec.Struct):
    manifests: list[msgspec.Raw] | None


class _Contents(msgspec.Struct):
    """The digests that were exported from one repository. `manifests` maps them to their media types there."""

    manifests: dict[_DigestText, str] = {}
    blobs: set[_DigestText] = set()


class _Unrecorded(msgspec.Struct):
    """The digests that a repository reaches through the entries that other tools have added.

    `manifests` has those that a copy may read as manifests, and `proven` those that the repository must have had.
    """

    digests: set[str] = set()
    manifests: set[Digest] = set()
    proven: set[str] = set()


class _DeclaredType(msgspec.Struct, rename="camel"):
    media_type: str | None = None


class LayoutReader:
    """The `ImageSource` for a layout. The constructor and all methods raise RemoteError.

    With `trust_lists`, the entries that CONTENTS_FILE lacks get all content that they mention.
    """

    def __init__(self, directory: Path, *, trust_lists: bool = False) -> None:
        self._directory = directory.resolve()
        self._references = defaultdict[RepositoryName, dict[Reference, Digest]](dict)
        self._media_types: dict[Digest, str] = {}
        self._referrers = defaultdict[str, list[tuple[RepositoryName, Digest]]](list)  # By subject.
        self._dependents = defaultdict[RepositoryName, set[Digest]](set)  # The children and referrers of entries.
        self._entries: dict[object, msgspec.Raw] = {}  # As JSON, with the fields that only other tools know.
        try:
            for entry in _split_index(self._read_index()):
                self._add(entry, replace=False)
        except (InvalidName, *DECODE_ERRORS) as error:
            raise RemoteError(f"has an invalid index.json: {error}"[:400]) from None

        self._contents = self._read_contents()
        self._unrecorded = defaultdict[RepositoryName, _Unrecorded](_Unrecorded)
        for repository in list(self._references):
            self._unrecorded[repository] = self._find_unrecorded(repository)
        self._disputed = {} if trust_lists else self._find_disputed()

    async def repositories(self) -> list[RepositoryName]:
        """Return the repositories that have images. UNNAMED can be among them."""
        return [name for name in [*self._references] if self._has_tags(name) or self.untagged(name)]

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        """See `ImageSource.tags`. Every copy calls this, so it also refuses a repository with disputed content."""
        if repository in self._disputed:
            raise RemoteError(
                f"does not record in {CONTENTS_FILE} whether {repository} had {self._disputed[repository]}, which may "
                "belong to another repository. Export to a new directory, or pass --trust-lists if you trust the "
                f"writers of {repository}"
            )
        return [reference for reference in self._references[repository] if isinstance(reference, Tag)]

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags that were exported with their times."""
        recorded = []
        for reference, digest in self._references[repository].items():
            annotations = _decode_entry(self._entries[repository, reference]).annotations or _Annotations()
            if isinstance(reference, Tag) and annotations.tag_time is not None:
                source_ms = parse_time(annotations.tag_time) or UNDATED
                recorded.append(RecordedTag(TagAge(reference.value, digest.packed, 0, 0, source_ms)))
        return recorded

    def untagged(self, repository: RepositoryName) -> list[Digest]:
        """Return the entries without a tag that are not part of another image."""
        digests = [reference for reference in self._references[repository] if isinstance(reference, Digest)]
        return [digest for digest in digests if digest not in self._dependents[repository]]

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """See `ImageSource.resolve`."""
        if isinstance(reference, Tag):
            return self._references[repository].get(reference)
        if not self._may_have_manifest(repository, reference):
            return None
        if self._exported_type(repository, reference):
            return reference
        with suppress(RemoteError):
            return self._read_manifest(reference).digest
        return reference if reference in self._media_types else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """See `ImageSource.manifest`. A missing file is an error, because the layout is then incomplete."""
        digest = self._references[repository].get(reference) if isinstance(reference, Tag) else reference
        if digest is None or not self._may_have_manifest(repository, digest):
            return None
        return self._read_manifest(digest, self._exported_type(repository, digest))

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int | None, AsyncGenerator[bytes]]:
        """See `ImageSource.blob`."""
        is_recorded = str(digest) in self._recorded(repository).blobs
        if not is_recorded and str(digest) not in self._unrecorded[repository].digests:
            raise RemoteError(f"has no blob {digest} in {repository}", 404)

        async def chunks() -> AsyncGenerator[bytes]:
            with self._open(_blob_name(digest)) as file:
                while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                    yield chunk

        with self._open(_blob_name(digest)) as file:
            return os.fstat(file.fileno()).st_size, chunks()

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        """Return the referrers of a manifest, except those that were exported from another of the repositories."""
        return self._referrers_in(repository, str(subject))

    def _referrers_in(self, repository: RepositoryName, subject: str) -> list[Digest]:
        found = []
        for name, digest in self._referrers.get(subject, ()):
            is_elsewhere = repository.value in self._contents and self._exported_type(name, digest)
            has_owner = name != UNNAMED and (is_elsewhere or self._has_tags(name))
            if name == repository or not has_owner:
                found.append(digest)
        return found

    def _has_tags(self, repository: RepositoryName) -> bool:
        return any(isinstance(reference, Tag) for reference in self._references[repository])

    def _exported_type(self, repository: RepositoryName, digest: Digest) -> str:
        """Return the media type with which a manifest was exported from a repository, or "" if it was not."""
        return self._recorded(repository).manifests.get(str(digest), "")

    def _recorded(self, repository: RepositoryName) -> _Contents:
        return self._contents.get(repository.value, _Contents())

    def _may_have_manifest(self, repository: RepositoryName, digest: Digest) -> bool:
        return bool(self._exported_type(repository, digest)) or digest in self._unrecorded[repository].manifests

    def _read_contents(self) -> dict[str, _Contents]:
        if not (self._directory / CONTENTS_FILE).exists():
            return {}

        content = self._read_file(CONTENTS_FILE, MAX_CONTENTS_BYTES)
        if content.count(b"{") > 2 * MAX_ENTRIES + 1:  # Each repository has two objects.
            raise RemoteError(f"has more than {MAX_ENTRIES} repositories in {CONTENTS_FILE}. {_SPLIT_ADVICE}")
        try:
            return msgspec.json.decode(content, type=dict[str, _Contents])
        except DECODE_ERRORS as error:
            raise RemoteError(f"has an invalid {CONTENTS_FILE}: {error}"[:400]) from None

    def _find_unrecorded(self, repository: RepositoryName) -> _Unrecorded:
        entries = list(self._references[repository].values())
        for subject in self._recorded(repository).manifests:
            entries += self._referrers_in(repository, subject)

        found = _Unrecorded(proven=set(map(str, entries)))
        pending = [(digest, True) for digest in entries]  # With whether it was pushed as a manifest, not as a blob.
        visited = set[tuple[Digest, bool]]()
        while pending:
            digest, is_manifest = pending.pop()
            if (digest, is_manifest) in visited or self._exported_type(repository, digest):
                continue
            visited.add((digest, is_manifest))
            found.manifests.add(digest)
            found.digests.add(str(digest))
            try:
                manifest = self._read_manifest(digest)
            except RemoteError:
                continue

            parsed = manifest.parsed
            referrers = self._referrers_in(repository, str(digest))
            was_checked = is_manifest and _declares_standard_type(manifest)
            found.digests.update(map(str, parsed.facts.blobs))
            found.proven.update(map(str, referrers))
            if was_checked:
                found.proven.update(map(str, parsed.facts.blobs))

            pending += [(referrer, True) for referrer in referrers]
            pending += [(child, was_checked and child not in parsed.ambiguous) for child in parsed.facts.manifests]
            if is_opaque(manifest.media_type):
                pending += [(mentioned, False) for mentioned in parsed.optional]
        return found

    def _find_disputed(self) -> dict[RepositoryName, str]:
        """Return the repositories that reach another one's content without proof, each with one such digest."""
        owners = Counter[str]()
        for contents in self._contents.values():
            owners.update(contents.blobs)

        unproven = {}
        for repository, found in self._unrecorded.items():
            if repository != UNNAMED:  # Some tools list the children of all indexes without names.
                digests = found.digests - self._recorded(repository).blobs
                owners.update(digests)
                unproven[repository] = digests - found.proven

        disputed = {}
        for repository, digests in unproven.items():
            for digest in sorted(digests):
                if owners[digest] > 1 and os.path.lexists(self._directory / _blob_name(Digest.parse(digest))):
                    disputed[repository] = digest
        return disputed

    def _read_index(self) -> bytes:
        return self._read_file("index.json", MAX_INDEX_BYTES)

    def _read_file(self, name: str, max_bytes: int) -> bytes:
        with self._open(name) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            _check_size(name, size_bytes, max_bytes)
            return file.read(size_bytes)

    def _add(self, fields: msgspec.Raw, *, replace: bool = True) -> None:
        entry = _decode_entry(fields)
        digest = Digest.parse(entry.digest)
        repository, tag = _parse_name(entry.annotations or _Annotations())
        reference = tag or digest
        if not replace and self._references[repository].get(reference, digest) != digest:
            raise RemoteError(f"has two different images with the name {repository}:{tag} in index.json")

        self._entries[repository, reference] = fields
        self._references[repository][reference] = digest
        self._media_types[digest] = parse_media_type(entry.media_type)

        with suppress(RemoteError):  # The error is reported when the entry is copied.
            facts = self._read_manifest(digest).parsed.facts
            self._dependents[repository].update(facts.manifests)
            self._dependents[UNNAMED].update(facts.manifests)  # Other tools list children without a repository.
            if facts.subject:
                self._dependents[repository].add(digest)
                self._referrers[str(facts.subject)].append((repository, digest))

    def _read_manifest(self, digest: Digest, media_type: str = "") -> RemoteManifest:
        with self._open(_blob_name(digest)) as file:
            content = file.read(MAX_MANIFEST_BYTES + 1)
        if hashlib.new(digest.algorithm, content).hexdigest() != digest.hex:
            raise RemoteError(f"has wrong content for the manifest {digest}")
        try:
            media_type = parse_media_type(media_type) if media_type else self._media_types.get(digest, "")
            return RemoteManifest(digest, content, parse_manifest(content, media_type))
        except (InvalidManifest, InvalidName) as error:
            raise RemoteError(f"has an invalid manifest {digest}: {error}"[:400]) from None

    @contextmanager
    def _open(self, name: str) -> Iterator[BinaryIO]:
        with _translated_errors(f"read {name}"):
            path = self._path(name)
            if path.exists() and not path.is_file():  # Opening a pipe would block.
                raise RemoteError(f"has a special file at {name}")
            with path.open("rb") as file:
                yield file

    def _path(self, name: str) -> Path:
        path = self._directory / name
        if os.path.realpath(path) != str(path):
            raise RemoteError(f"has a symbolic link in the path {name}")
        return path


class LayoutWriter(LayoutReader):
    """The `ImageTarget` for a layout. Use `writing_layout` to get one. Damaged files count as missing."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, trust_lists=True)
        self._intact: set[Digest] = set()

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """See `ImageTarget.resolve`."""
        manifest = await self.manifest(repository, reference)
        return manifest.digest if manifest else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """See `ImageTarget.manifest`."""
        if isinstance(reference, Digest) and not self._exported_type(repository, reference):
            return None
        with suppress(RemoteError):
            return await super().manifest(repository, reference)
        return None

    async def has_blob(self, repository: RepositoryName, digest: Digest) -> bool:
        """See `ImageTarget.has_blob`. A copy asks only for the blobs that its source has in the repository."""
        self._contents_of(repository).blobs.add(str(digest))
        with suppress(RemoteError), self._open(_blob_name(digest)) as file:
            if digest not in self._intact:
                hasher = await asyncio.to_thread(hashlib.file_digest, file, digest.algorithm)  # type: ignore[arg-type]
                if hasher.hexdigest() == digest.hex:
                    self._intact.add(digest)
        return digest in self._intact

    async def put_blob(
        self,
        repository: RepositoryName,
        digest: Digest,
        size_bytes: int,
        chunks: AsyncIterator[bytes],
        mount_from: RepositoryName | None = None,
    ) -> None:
        """See `ImageTarget.put_blob`."""
        self._contents_of(repository).blobs.add(str(digest))
        path = self._path(_blob_name(digest))
        temporary = self._path(f"{digest.hex}.{id(chunks)}.new")
        with _translated_errors(f"write {_blob_name(digest)}"):
            try:
                with temporary.open("xb") as file:
                    async for chunk in chunks:
                        await asyncio.to_thread(file.write, chunk)
                    await asyncio.to_thread(_flush_and_sync, file)
                path.parent.mkdir(parents=True, exist_ok=True)
                temporary.replace(path)
            finally:
                temporary.unlink(missing_ok=True)

    async def put_manifest(
        self,
        repository: RepositoryName,
        manifest: RemoteManifest,
        tag: Tag | None = None,
        *,
        replace: bool | Digest = True,
        time_ms: int | None = None,
    ) -> None:
        """See `ImageTarget.put_manifest`. No other process can set tags, so `replace` needs no check."""

        async def content() -> AsyncIterator[bytes]:
            yield manifest.content

        self._media_types[manifest.digest] = manifest.media_type
        await self.put_blob(repository, manifest.digest, len(manifest.content), content())
        self._contents_of(repository).manifests[str(manifest.digest)] = manifest.media_type
        await self.link_referrer(repository, manifest)
        if tag:
            annotations = {_NAME: f"{repository}:{tag}"}
            if time_ms is not None:
                annotations[_TAG_TIME] = format_time(time_ms)
            self._add_to_index(repository, manifest, annotations)

    async def link_referrer(self, repository: RepositoryName, manifest: RemoteManifest) -> None:
        """See `ImageTarget.link_referrer`."""
        if manifest.parsed.facts.subject:
            self.add_untagged(repository, manifest)

    def add_untagged(self, repository: RepositoryName, manifest: RemoteManifest) -> None:
        """List a stored manifest in index.json without a name."""
        self._add_to_index(repository, manifest, {})

    def save(self) -> None:
        """Write index.json, after the files that it references are durable."""
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [*self._entries.values()]}
        for directory in (*self._directory.glob("blobs/**/"), self._directory):
            disk.sync_directory(directory)
        contents = msgspec.json.encode(self._contents, order="deterministic")
        atomic_file.put(self._directory / CONTENTS_FILE, contents, mode=0o666)
        atomic_file.put(self._directory / "index.json", msgspec.json.encode(index), mode=0o666)

    def check_saved(self) -> None:
        """Raise RemoteError if the layout that `save` has written is too large for an import."""
        _check_count(len(self._entries))
        for name, max_bytes in (("index.json", MAX_INDEX_BYTES), (CONTENTS_FILE, MAX_CONTENTS_BYTES)):
            _check_size(name, (self._directory / name).stat().st_size, max_bytes)

    def _read_index(self) -> bytes:
        return super()._read_index() if (self._directory / "index.json").exists() else b'{"manifests":[]}'

    def _contents_of(self, repository: RepositoryName) -> _Contents:
        return self._contents.setdefault(repository.value, _Contents())

    def _add_to_index(self, repository: RepositoryName, manifest: RemoteManifest, annotations: dict[str, str]) -> None:
        entry = {"mediaType": manifest.media_type, "digest": str(manifest.digest), "size": len(manifest.content)}
        fields = entry | {"annotations": {_REPOSITORY: str(repository), **annotations}}
        self._add(msgspec.Raw(msgspec.json.encode(fields)))


def check_export_directory(directory: Path) -> None:
    """Raise RemoteError unless a directory is absent, empty or an OCI layout."""
    with _translated_errors("be read"), suppress(FileNotFoundError):
        names = {path.name for path in directory.iterdir()} - {"oci-layout.new", ".lock"}
        if names and "oci-layout" not in names:
            raise RemoteError("is neither empty nor an OCI layout")


@contextmanager
def writing_layout(directory: Path) -> Iterator[LayoutWriter]:
    """Create or open a layout, lock it, and save its index at the end, even after an error. Raises RemoteError."""
    check_export_directory(directory)
    make_directory(directory, mode=0o777)
    with ExitStack() as stack:
        with _translated_errors("be locked, because another export may be running"):
            if has_flock():  # This leaves no extra file in the layout.
                descriptor = os.open(directory, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                flock(descriptor, wait=False)
            else:
                stack.enter_context(portable_lock(directory / ".lock", wait_seconds=0))

        for leftover in directory.glob("*.new"):
            leftover.unlink()
        atomic_file.put(directory / "oci-layout", b'{"imageLayoutVersion":"1.0.0"}', mode=0o666)
        writer = LayoutWriter(directory)
        try:
            yield writer
        finally:
            writer.save()
        writer.check_saved()


def _split_index(content: bytes) -> list[msgspec.Raw]:
    """Return the entries of index.json. They are checked first, because an empty one would need 20 times its size."""
    _check_count(len(msgspec.json.decode(content, type=_Index).manifests or ()))
    return msgspec.json.decode(content, type=_RawIndex).manifests or []


def _decode_entry(fields: msgspec.Raw) -> _Entry:
    return msgspec.json.decode(fields, type=_Entry)


def _check_count(entries: int) -> None:
    if entries > MAX_ENTRIES:
        raise RemoteError(f"has {entries} entries in index.json, and an import takes {MAX_ENTRIES}. {_SPLIT_ADVICE}")


def _check_size(name: str, size_bytes: int, max_bytes: int) -> None:
    if size_bytes > max_bytes:
        raise RemoteError(f"has {size_bytes} bytes in {name}, and an import takes {max_bytes}. {_SPLIT_ADVICE}")


def _parse_name(annotations: _Annotations) -> tuple[RepositoryName, Tag | None]:
    """Parse the name of an entry. Other tools write TAG, or [HOST/]REPOSITORY[:TAG][@DIGEST]."""
    full_name = annotations.full_name or annotations.name
    name, _, _ = full_name.partition("@")
    if "/" in name or ":" in name:
        repository, _, tag = _HOST.sub("", name).partition(":")
    else:
        repository = ""
        tag = name

    exported = annotations.repository
    if exported and name in ("", f"{exported}:{tag}"):
        repository = exported  # Its first segment may look like a host. Tools that rename an image keep the annotation.

    parsed_repository = RepositoryName.parse(repository) if repository else UNNAMED
    parsed_tag = Tag.parse(tag) if tag else None
    return parsed_repository, parsed_tag


def _declares_standard_type(manifest: RemoteManifest) -> bool:
    """Without the field `mediaType`, the bytes can be pushed as an opaque manifest, whose blobs need not exist."""
    if is_opaque(manifest.media_type):
        return False
    try:
        return bool(msgspec.json.decode(manifest.content, type=_DeclaredType).media_type)
    except DECODE_ERRORS:
        return False


def _flush_and_sync(file: BinaryIO) -> None:
    file.flush()
    disk.sync_file(file.fileno())


def _blob_name(digest: Digest) -> str:
    return f"blobs/{digest.algorithm}/{digest.hex}"


@contextmanager
def _translated_errors(action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        status = 404 if isinstance(error, FileNotFoundError) else 0
        raise RemoteError(f"cannot {action}: {error.strerror}", status) from None
