"""The resource kind Mirror."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, convert

from consensus.model import globs
from consensus.model.globs import Glob, RepositoryGlob
from consensus.model.names import RepositoryName
from consensus.model.spec import choices_from
from node.features.external.client.spec import SECRET_SCOPE, NamePrefix, RemoteRegistry
from node.features.security.advisories.feeds import REPOSITORY as ADVISORY_REPOSITORY
from node.registry.headers import MIRROR_KIND
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource


class Mirror(RemoteRegistry, frozen=True, kw_only=True):
    """Another registry to which tagged images are copied, together with their signatures and other referrers."""

    repositories: Annotated[
        tuple[RepositoryGlob, ...], Meta(min_length=1, max_length=32, description="The repositories to copy.")
    ]
    tags: Annotated[tuple[Glob, ...], Meta(max_length=32, description="The tags to copy. By default, all.")] = ()
    prefix: Annotated[NamePrefix, Meta(description="A path that precedes each repository's name in the target.")] = ""
    region: Annotated[
        str,
        Meta(
            max_length=63,
            description="The region that sends the images, and as a part of which residency rules treat the target. "
            "Without it, the leader sends them, and skips all repositories that have a residency rule.",
        ),
        choices_from("regions"),
    ] = ""
    delete_tags: Annotated[bool, Meta(description="Whether deleting a tag also deletes it in the target.")] = False
    paused: Annotated[bool, Meta(description="Whether to copy nothing until this is cleared.")] = False

    @property
    def target(self) -> str:
        """The host and the prefix, with which the references to the copies begin."""
        return f"{self.host_names[0]}/{self.prefix}".removesuffix("/")

    def selects_repository(self, name: str) -> bool:
        """Return whether a repository is mirrored. No wildcard matches the one that holds the advisories."""
        if name == ADVISORY_REPOSITORY.value:
            return name in self.repositories
        return bool(name) and globs.matches(self.repositories, name)

    def selects_tag(self, name: str) -> bool:
        """Return whether a tag passes the filter."""
        return not self.tags or globs.matches(self.tags, name)

    def target_of(self, repository: RepositoryName) -> RepositoryName:
        """Return a repository's name in the target, or raise InvalidName if that is too long."""
        return RepositoryName.parse(f"{self.prefix}/{repository}".removeprefix("/"))


async def _review(review: Review) -> None:
    for _, name, stored in sorted({*review.after} - {*review.before}):
        spec = convert(MIRROR.without_secrets(stored), Mirror)
        if spec.url.startswith("http:") and spec.username:
            review.warnings.append(f"Mirror/{name} sends its credentials without TLS")


MIRROR: ResourceKind[Mirror] = ResourceKind(
    MIRROR_KIND,
    Mirror,
    title="Mirror to another registry",
    state=StateSource("mirrors"),
    group=KindGroup.INTEGRATIONS,
    max_count=32,
    secret_scope=SECRET_SCOPE,
    review=_review,
    related=(MIRROR_KIND,),
    main_fields=("url", "username", "password"),
)
