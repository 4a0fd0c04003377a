"""The resource kind Upstream, and the mapping between repositories and upstreams."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.errors import InvalidName
from consensus.model import globs
from consensus.model.globs import END, RepositoryGlob
from consensus.model.members import Member
from consensus.model.names import RepositoryName, Tag
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import get_resource
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.version import OUTSIDE_SERVICES_VERSION
from node.access import UPSTREAM_ACTOR
from node.features.external.client.spec import SECRET_SCOPE, URL_PATTERN, Host, NamePrefix, RemoteRegistry
from node.features.external.upstreams import queries
from node.resources.kinds import KindGroup, ResourceKind, Review
from node.schemas.resources import StateSource
from replication.placement.rules import denied_regions

UPSTREAM_KIND = "Upstream"
ACTOR = UPSTREAM_ACTOR

_INTERNAL_PREFIX = "meridian/"


class Upstream(RemoteRegistry, frozen=True, kw_only=True):
    """Another registry whose images are fetched and stored when a client first pulls them."""

    url: Annotated[
        str,
        Meta(max_length=512, pattern=URL_PATTERN, examples=["https://registry-1.docker.io"]),
        Meta(
            description="The address of the registry. A path is what precedes `/v2/`, as in Artifactory's API. Without "
            "it, nothing is fetched, and the images that were pushed here answer for `hosts`."
        ),
    ] = ""
    prefix: Annotated[
        NamePrefix,
        Meta(description="The image `app` is stored as `<prefix>/app`. With an empty prefix, it keeps its name."),
    ]
    repositories: Annotated[
        tuple[RepositoryGlob, ...],
        Meta(max_length=64, description="If set, only these repositories are served. The names are the upstream's."),
    ] = ()
    tag_ttl_seconds: Annotated[
        float,
        Meta(ge=0, le=1e9, description="How long a tag is served without asking the upstream about it."),
        Meta(title="Check tags again after"),
    ] = 300
    default: Annotated[
        bool,
        Meta(description="Whether pulls of unknown repositories go to this upstream, as Docker's mirrors need."),
        Meta(title="Use for unknown repositories"),
    ] = False
    hosts: Annotated[
        tuple[Host, ...],
        Meta(max_length=8, description="Names besides the URL's host by which containerd asks for this registry."),
    ] = ()
    regions: Annotated[
        tuple[Annotated[str, Meta(pattern=f"^[a-z][a-z0-9-]{{0,31}}{END}", examples=["eu"])], ...],
        Meta(max_length=32, description="If set, only these regions connect to the upstream, in order of preference."),
    ] = ()
    overwrite_tags: Annotated[
        bool, Meta(description="Whether tags that were pushed or imported also follow the upstream.")
    ] = False

    def __post_init__(self) -> None:
        if self.url:
            super().__post_init__()
        elif not self.hosts:
            raise ValueError("set url to cache a registry, or only hosts to let pushed images answer for one")
        elif unused := self._fetch_settings():
            raise ValueError(f"{unused[0]} needs url, because nothing is fetched without it")

    def new_values(self) -> dict[str, int]:
        """See `ResourceSpec.new_values`."""
        return super().new_values() if self.url else {"url": OUTSIDE_SERVICES_VERSION}

    @property
    def host_names(self) -> tuple[str, ...]:
        """See `RemoteRegistry.host_names`. There are none without a URL."""
        return super().host_names if self.url else ()

    def _fetch_settings(self) -> list[str]:
        """Return the names of the fields that are set and that only a fetch would use."""
        login = ("username", "password", "token", "token_hosts", "ecr_region", "ca_certificate")
        return [name for name in (*login, "default", "regions", "overwrite_tags") if getattr(self, name)]


class UpstreamRoute(NamedTuple):
    """An upstream. `spec` has no secrets, and `stored` is the stored spec, which changes with every edit."""

    name: str
    spec: Upstream
    stored: bytes

    def remote_name(self, repository: RepositoryName) -> RepositoryName | None:
        """Return the upstream's name for a repository, or None if the repository does not cache this upstream."""
        prefix = f"{self.spec.prefix}/" if self.spec.prefix else ""
        name = repository.value
        if not name.startswith(prefix) or name.startswith(_INTERNAL_PREFIX):
            return None
        name = name.removeprefix(prefix)
        return RepositoryName(name) if globs.matches(self.spec.repositories or ("**",), name) else None

    def cached_name(self, remote: RepositoryName) -> RepositoryName | None:
        """Return the repository that caches one of the upstream's, or None if that is excluded or too long."""
        with suppress(InvalidName):
            cached = RepositoryName.parse(f"{self.spec.prefix}/{remote}".lstrip("/"))
            return cached if self.remote_name(cached) else None
        return None

    def may_answer_for(self, txn: ReadTxn, name: RepositoryName) -> bool:
        """Return False for a name in a project that neither the prefix nor a matching glob of `repositories` names."""
        project = project_of(name.value)
        if project == project_of(self.spec.prefix):
            return True

        own_globs = tuple(glob for glob in self.spec.repositories if globs.first_segment(glob) == project)
        if own_globs and globs.matches(own_globs, name.value):
            return True
        return get_resource(txn, PROJECT_KIND, project) is None

    def selects(self, txn: ReadTxn, repository: RepositoryName) -> bool:
        """Return whether a repository here may stand for one of the upstream's."""
        return self.remote_name(repository) is not None and self.may_answer_for(txn, repository)

    def official_image(self, repository: RepositoryName) -> RepositoryName | None:
        """Return `<prefix>/library/alpine` for `<prefix>/alpine` if the upstream is Docker Hub, and otherwise None."""
        prefix, _, name = repository.value.rpartition("/")
        is_short_name = bool(prefix) and prefix == self.spec.prefix
        if is_short_name and self.is_docker_hub:
            return self.cached_name(RepositoryName(f"library/{name}"))
        return None

    @property
    def is_docker_hub(self) -> bool:
        """Whether the upstream is Docker Hub, or stands in for it."""
        return "docker.io" in self.hosts

    @property
    def hosts(self) -> tuple[str, ...]:
        """All names by which containerd asks for the upstream."""
        return (*self.spec.host_names, *self.spec.hosts)

    def follows(self, txn: ReadTxn, repository: RepositoryName, tag: Tag) -> bool:
        """Return whether the upstream may set a tag. It must not undo a push, a promotion or a rollback."""
        return self.spec.overwrite_tags or queries.tag_actor(txn, repository, tag) in (None, ACTOR)

    def members(self, txn: ReadTxn, repository: str) -> list[str] | None:
        """Return the members that may fetch a repository, most preferred first, or None on a standalone node."""
        membership = get_membership(txn)
        if membership is None:
            return None

        denied = denied_regions(txn.policy().policy, repository)
        staying = [member for member in membership.members if member.is_full_region and not member.leaving]
        members = [member for member in staying if member.region not in denied]
        if self.spec.regions:
            members = [member for member in members if member.region in self.spec.regions]
        return [member.name for member in sorted(members, key=self._rank)]

    def _rank(self, member: Member) -> tuple[int, bytes]:
        """Order by the preferred regions, and then by a hash that spreads the upstreams over the members."""
        preference = self.spec.regions.index(member.region) if self.spec.regions else 0
        return preference, sha256(f"{member.name} {self.name}".encode()).digest()


def upstream_routes(txn: ReadTxn) -> list[UpstreamRoute]:
    """Return the upstreams that have a URL in order of precedence: by the length of their prefixes, then by name."""
    return txn.compiled((UPSTREAM_KIND,), _with_url)


def routes_without_url(txn: ReadTxn) -> list[UpstreamRoute]:
    """Return the upstreams for which pushed images answer, in the same order."""
    return txn.compiled((UPSTREAM_KIND,), _without_url)


def route_of(txn: ReadTxn, repository: RepositoryName) -> UpstreamRoute | None:
    """Return the upstream that a repository caches, if any."""
    for route in upstream_routes(txn):
        if route.selects(txn, repository):
            return route
    return None


def _compile(rows: ResourceRows) -> list[UpstreamRoute]:
    routes = [
        UpstreamRoute(name, msgspec.convert(UPSTREAM.without_secrets(spec), Upstream), spec) for _, name, spec in rows
    ]
    return sorted(routes, key=lambda route: (-len(route.spec.prefix), route.name))


def _with_url(rows: ResourceRows) -> list[UpstreamRoute]:
    return [route for route in _compile(rows) if route.spec.url]


def _without_url(rows: ResourceRows) -> list[UpstreamRoute]:
    return [route for route in _compile(rows) if not route.spec.url]


async def _review(review: Review) -> None:
    changed = {name for _, name, _ in set(review.after) - set(review.before)}
    _review_caches(review, changed)

    for name, spec, _ in _without_url(review.after):
        if name in changed and not (spec.prefix or spec.repositories):
            review.warnings.append(
                f"Upstream/{name} lets every repository outside the projects answer for {spec.hosts[0]}, and none "
                "inside them. Set repositories, for example to library/**"
            )


def _review_caches(review: Review, changed: set[str]) -> None:
    routes = _with_url(review.after)
    defaults = [route.name for route in routes if route.spec.default]
    if len(defaults) > 1:
        raise ValueError(f"only one Upstream can be the default, but {' and '.join(defaults)} would be")

    for position, (name, spec, _) in enumerate(routes):
        for other in routes[:position]:
            if other.spec.prefix == spec.prefix and not other.spec.repositories:
                raise ValueError(f"Upstream/{name} would never be used, because {other.name} has the same prefix")
        if f"{spec.prefix}/".startswith(_INTERNAL_PREFIX):
            raise ValueError(f"Upstream/{name}: the prefix {_INTERNAL_PREFIX} is reserved for the registry's own data")

        receives_all_names = (spec.default or not spec.prefix) and not spec.repositories
        if name in changed and receives_all_names:
            review.warnings.append(
                f"Upstream/{name} receives the name of every unknown repository outside the projects, and can serve an "
                "image for it. Set repositories to limit that"
            )
        if name in changed and spec.url.startswith("http:") and spec.username:
            review.warnings.append(f"Upstream/{name} sends its credentials without TLS")


UPSTREAM: ResourceKind[Upstream] = ResourceKind(
    UPSTREAM_KIND,
    Upstream,
    title="Pull-through cache",
    state=StateSource("upstreams"),
    group=KindGroup.INTEGRATIONS,
    max_count=100,
    secret_scope=SECRET_SCOPE,
    review=_review,
    related=(UPSTREAM_KIND,),
    main_fields=("url", "prefix", "username", "password"),
)
