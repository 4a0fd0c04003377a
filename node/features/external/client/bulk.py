"""Copying many repositories and verifying the result, for `meridian image import` and `meridian image export`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple, Protocol, runtime_checkable

import msgspec

from consensus.errors import InvalidName
from consensus.model import globs
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.system.tasks import run_all
from node.features.external.client.copy import CopyError, ImageCopier, ImageCopy, TagCopy
from node.features.external.client.dating import ResetTimes, TagDating
from node.features.external.client.session import RemoteError

MAX_CONSECUTIVE_OUTAGES = 32  # After this many transient failures without a success, the run stops.

POLICY_REFUSAL = 412  # The status with which Harbor refuses unsigned, unscanned and vulnerable manifests.

Phase = Literal["listing", "copying", "verifying"]


@runtime_checkable
class UntaggedImages(Protocol):
    """A source that can list the images that have no tag."""

    def untagged(self, repository: RepositoryName) -> list[Digest]:
        """Return the untagged images of a repository whose tags have been listed."""


class _Name(NamedTuple):
    """The name of an image, or without a reference that of a repository."""

    repository: RepositoryName
    reference: Reference | None = None

    def __str__(self) -> str:
        if self.reference is None:
            return str(self.repository)
        separator = "@" if isinstance(self.reference, Digest) else ":"
        return f"{self.repository}{separator}{self.reference}"


class CopyFailure(msgspec.Struct, frozen=True, order=True):
    """A repository or image that failed. `status` is the HTTP status, or 0."""

    name: str
    phase: Phase
    reason: str
    status: int


class TagDifference(msgspec.Struct, frozen=True, order=True):
    """A tag that pointed to `previous` in the target and points to `digest` in the source."""

    name: str
    action: str
    previous: str
    digest: str


class CopyReport(msgspec.Struct, frozen=True):
    """The result of a run.

    Attributes:
        tags: The number of tags for each action.
        not_attempted: The work that was left after an outage.
        refused_attachments: The signatures and SBOMs that the source's policy refuses. Their images were copied.
        undated_tags: The tags without a usable time, as REPOSITORY:TAG. A dry run finds only those of earlier runs.
        empty_repositories: The repositories of the catalog for which the source has no tags, or no list of tags.
        deleted: The tags and images that were not copied, because they have been deleted in the target.
        unconfirmed_lists: The length of each list whose end the source could not confirm, by the path of its URL.
    """

    dry_run: bool
    repositories: int
    tags: dict[str, int]
    manifests: int
    copied_blobs: int
    mounted_blobs: int
    copied_bytes: int
    verified_tags: int
    verified_manifests: int
    not_attempted: int
    differences: list[TagDifference]
    failures: list[CopyFailure]
    refused_attachments: list[CopyFailure]
    undated_tags: list[str]
    empty_repositories: list[str]
    deleted: list[str]
    unconfirmed_lists: dict[str, int] = msgspec.field(default_factory=dict)


class BulkCopy:
    """One run over many repositories, with `workers` images in progress at a time.

    `tags` are globs, and none means all tags. `progress` has the finished and total items of each phase so far.
    `reset_times` is passed to `TagDating`. `renamed` has the target's names of projects, which are the first segments
    of the source's repositories. The run sets the copier's `may_skip`.
    """

    def __init__(
        self,
        copier: ImageCopier,
        *,
        prefix: str,
        tags: tuple[str, ...],
        workers: int,
        reset_times: ResetTimes = "none",
        renamed: Mapping[str, str] = {},
    ) -> None:
        self.copier = copier
        copier.may_skip = self._skip_if_refused
        self.progress = dict[Phase, tuple[int, int]]()
        self._prefix = prefix
        self._renamed = renamed
        self._tag_globs = tags
        self._workers = workers
        self._images: list[_Name] = []
        self._tags: dict[_Name, TagCopy] = {}  # This attribute and the next two have the names of the target.
        self._manifests: set[tuple[RepositoryName, Digest]] = set()
        self._verified: dict[_Name, Digest] = {}
        self._failures: list[CopyFailure] = []
        self._refused_attachments: dict[_Name, CopyFailure] = {}
        self._deleted: set[_Name] = set()
        self._outages = 0
        self._empty: list[str] = []
        self._dating = TagDating(copier, reset=reset_times)

    async def run(
        self, repositories: Collection[RepositoryName], required: Collection[RepositoryName], *, verify: bool = True
    ) -> CopyReport:
        """Copy and verify the repositories. Those in `required` must have tags. A failure does not stop the others."""
        names = [_Name(repository) for repository in repositories]
        await self._run_phase("listing", names, partial(self._list, required))

        self._images.sort(key=_copy_order)
        await self._run_phase("copying", self._images, self._copy)

        if verify and not self.copier.dry_run:
            await self._verify_all()
        return self._report()

    async def _verify_all(self) -> None:
        """Verify each tag and each manifest without a tag, and then read the times that the target has recorded."""
        tags = {name: result.digest for name, result in self._tags.items() if result.action != "kept"}
        tagged = {(name.repository, digest) for name, digest in tags.items()}
        untagged = {_Name(repository, digest): digest for repository, digest in self._manifests - tagged}
        expected = tags | untagged
        repositories = {_Name(name.repository) for name in tags}
        await self._run_phase("verifying", [*expected, *repositories], partial(self._verify, expected))

    async def _run_phase(
        self, phase: Phase, names: Collection[_Name], handle: Callable[[_Name], Awaitable[None]]
    ) -> None:
        pending = iter(names)
        self.progress[phase] = (0, len(names))

        async def work() -> None:
            while self._outages < MAX_CONSECUTIVE_OUTAGES and (name := next(pending, None)):
                try:
                    await handle(name)
                    self._outages = 0
                except CopyError as error:
                    if error.is_transient:
                        self._outages += 1
                    self._failures.append(CopyFailure(str(name), phase, str(error), error.status))

                done, total = self.progress[phase]
                self.progress[phase] = (done + 1, total)

        await run_all(work() for _ in range(self._workers))

    async def _list(self, required: Collection[RepositoryName], name: _Name) -> None:
        repository = name.repository
        references: list[Reference] = list(await self._source_tags(repository, repository in required))
        if isinstance(self.copier.source, UntaggedImages):
            references += self.copier.source.untagged(repository)

        if not references and repository in required:
            raise CopyError("source", RemoteError("has no such repository, or no tags in it", 404))
        if not references:
            self._empty.append(repository.value)

        if self._tag_globs:
            references = [
                tag for tag in references if isinstance(tag, Tag) and globs.matches(self._tag_globs, tag.value)
            ]
        if references:
            await self._dating.load(repository, self.target_of(repository))
        self._images += [_Name(repository, reference) for reference in references]

    async def _source_tags(self, repository: RepositoryName, is_required: bool) -> Collection[Tag]:
        """Return the source's tags. If the repository and all tags are given by name, the source need not list them."""
        named = list[Tag]()
        with suppress(InvalidName):  # A glob is not a valid tag.
            named = [Tag.parse(pattern) for pattern in self._tag_globs]
        if not (named and is_required):
            return await self.copier.source_tags(repository)

        try:
            if listed := await self.copier.source_tags(repository):
                return listed
        except CopyError as error:
            if error.is_transient or not error.status:
                raise
        return await self.copier.find_tags(repository, named)

    def target_of(self, repository: RepositoryName) -> RepositoryName:
        """Return the target's name of a repository. Raises CopyError if that is invalid."""
        project, separator, rest = repository.value.partition("/")
        name = self._renamed.get(project, project) + separator + rest
        try:
            return RepositoryName.parse(f"{self._prefix}/{name}".strip("/"))
        except InvalidName as error:
            raise CopyError("target", RemoteError(f"would get an {error}")) from None

    async def _copy(self, name: _Name) -> None:
        repository, reference = name
        assert reference
        target = self.target_of(repository)

        if _Name(target, reference) in self._tags:
            return

        try:
            image = await self._copy_image(repository, reference, target)
        except CopyError as error:
            is_attachment = isinstance(reference, Tag) and attachment_subject(reference.value)
            if is_attachment and self._skip_if_refused(repository, reference, error):
                return
            raise

        self._deleted.update(_Name(target, deleted) for deleted in image.deleted)
        self._manifests.update((target, digest) for digest in image.manifests)
        for tag, result in image.tags.items():  # Images that share a digest also share their cosign tags.
            tag_name = _Name(target, tag)
            if result.action != "unchanged" or tag_name not in self._tags:
                self._tags[tag_name] = result

    async def _copy_image(self, source: RepositoryName, reference: Reference, target: RepositoryName) -> ImageCopy:
        if isinstance(reference, Digest):
            return await self.copier.copy(source, reference, target)

        subject = attachment_subject(reference.value)
        resolve = partial(self.copier.source.resolve, source, reference)
        if subject and subject != await self.copier.call("source", resolve):  # An attachment stays with its subject.
            return await self.copier.copy(source, reference, target, [reference])

        image = await self.copier.copy(source, reference, target, [reference], self._dating.choose_time)
        if reference in image.tags:
            await self._dating.finish(image, reference)
        return image

    def _skip_if_refused(self, repository: RepositoryName, attachment: Reference, error: CopyError) -> bool:
        """Record an attachment that a policy of the source refuses. Return False for any other failure."""
        if (error.side, error.status) != ("source", POLICY_REFUSAL):
            return False
        name = _Name(repository, attachment)
        self._refused_attachments[name] = CopyFailure(str(name), "copying", str(error), error.status)
        return True

    async def _verify(self, expected: dict[_Name, Digest], name: _Name) -> None:
        repository, reference = name
        if reference is None:
            await self._dating.read_target(repository)
            return

        found = await self.copier.call("target", partial(self.copier.target.resolve, repository, reference))
        if found != expected[name]:
            raise CopyError("target", RemoteError(f"has {found or 'nothing'} instead of {expected[name]}"))
        self._verified[name] = found

    def _report(self) -> CopyReport:
        undated = [
            _Name(repository, tag)
            for repository, tag in self._dating.undated_tags()
            if not attachment_subject(tag.value)
        ]
        actions = Counter(str(result.action) for result in self._tags.values())
        totals = self.copier.totals
        return CopyReport(
            dry_run=self.copier.dry_run,
            repositories=len({image.repository for image in self._images}),
            tags={action: actions[action] for action in ("created", "moved", "unchanged", "kept")},
            manifests=len(self._manifests),
            copied_blobs=totals.blobs,
            mounted_blobs=totals.mounted_blobs,
            copied_bytes=totals.bytes,
            verified_tags=sum(isinstance(reference, Tag) for _, reference in self._verified),
            verified_manifests=len({(name.repository, digest) for name, digest in self._verified.items()}),
            not_attempted=sum(total - done for done, total in self.progress.values()),
            differences=sorted(
                TagDifference(str(name), result.action, str(result.previous), str(result.digest))
                for name, result in self._tags.items()
                if result.action in ("moved", "kept")
            ),
            failures=sorted(self._failures),
            refused_attachments=sorted(self._refused_attachments.values()),
            undated_tags=sorted(str(name) for name in undated if name in self._tags),
            empty_repositories=sorted(self._empty),
            deleted=sorted(map(str, self._deleted)),
        )


def _copy_order(image: _Name) -> tuple[bool, str, RepositoryName]:
    """Sort cosign tags last, because most of them arrive with their images."""
    reference = str(image.reference)
    return reference.startswith("sha256-"), reference, image.repository
