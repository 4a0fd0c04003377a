"""The resource kind Mirror."""

from __future__ import annotations

from itertools import combinations, product
from typing import Annotated
from urllib.parse import urlsplit

from msgspec import Meta, convert

from consensus.model import globs
from consensus.model.globs import Glob, RepositoryGlob
from consensus.model.spec import choices_from, since
from consensus.state.read.rows import ResourceRows
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.features.external.client.spec import SECRET_SCOPE, NamePrefix, RemoteRegistry
from node.features.external.mirrors.names import may_overlap, name_problem, replace_prefix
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
    strip_prefix: Annotated[
        NamePrefix,
        Meta(
            description="A path that is removed from each repository's name before `prefix` is added. All of "
            "`repositories` must start with it.",
            examples=["team"],
        ),
        since(OUTSIDE_SERVICES_VERSION),
    ] = ""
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

    def __post_init__(self) -> None:
        super().__post_init__()
        for pattern in self.repositories:
            if self.strip_prefix and not f"{pattern}/".startswith(f"{self.strip_prefix}/"):
                raise ValueError(
                    f"each of repositories must start with {self.strip_prefix}/, which is strip_prefix, so that no two "
                    f"get the same name in the target. Use another mirror for {pattern}"
                )
            if not self.target_name(pattern):
                raise ValueError(f"prefix must be set, because strip_prefix leaves nothing of the name {pattern}")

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

    def target_name(self, name: str) -> str:
        """Return what a selected repository, or one of the patterns, is called in the target."""
        return replace_prefix(name, self.strip_prefix, self.prefix)

    def source_name(self, target_name: str) -> str:
        """Return the inverse of `target_name`."""
        return replace_prefix(target_name, self.prefix, self.strip_prefix)


def _may_collide(first: Mirror, second: Mirror) -> bool:
    """Return whether two mirrors could copy different repositories to the same one."""
    if _address(first) != _address(second):
        return False

    first_patterns = map(first.target_name, first.repositories)
    second_patterns = map(second.target_name, second.repositories)
    if not any(may_overlap(*patterns) for patterns in product(first_patterns, second_patterns)):
        return False

    shared_prefix = max(first.prefix, second.prefix, key=len)
    return first.source_name(shared_prefix) != second.source_name(shared_prefix)


def _address(spec: Mirror) -> tuple[str | None, int | None, str]:
    url = urlsplit(spec.api_url)
    return url.hostname, None if url.port in (80, 443) else url.port, url.path


def _specs(rows: ResourceRows) -> dict[str, Mirror]:
    return {name: convert(MIRROR.without_secrets(stored), Mirror) for _, name, stored in rows}


def _collisions(specs: dict[str, Mirror]) -> set[tuple[str, str]]:
    pairs = combinations(sorted(specs), 2)
    return {(first, second) for first, second in pairs if _may_collide(specs[first], specs[second])}


async def _review(review: Review) -> None:
    new_collisions = _collisions(_specs(review.after)) - _collisions(_specs(review.before))
    if new_collisions:
        first, second = min(new_collisions)
        raise ValueError(
            f"Mirror/{first} and Mirror/{second} could copy different repositories to the same name in their target. "
            "Give them separate prefixes, or list the repositories of both by name"
        )

    for name, spec in _specs(sorted({*review.after} - {*review.before})).items():
        for pattern in spec.repositories:
            if problem := name_problem(spec.host_names[0], spec.target_name(pattern)):
                review.warnings.append(f"Mirror/{name} will skip {pattern}, because {problem}")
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
