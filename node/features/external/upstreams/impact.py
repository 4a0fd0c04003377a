"""The existing tags that would start or stop following an upstream, or lose a name by which clients pull them."""

from __future__ import annotations

from consensus.model.names import RepositoryName, Tag
from consensus.state.read.view import ReadTxn
from node.features.external.upstreams.kinds import UPSTREAM_KIND, UpstreamRoute, route_of, routes_without_url
from node.resources.comparison import Comparison, Effect, ImpactCheck

_REPLACED = Effect("remove", "an upstream could replace {} with its own images")
_UNREACHABLE = Effect("block", "clients that use the upstream's names could no longer pull {} from this registry")
_DETACHED = Effect("restrict", "{} would get no more updates or missing platforms from an upstream")


def _compare(comparison: Comparison) -> None:
    def source(route: UpstreamRoute | None, repository: RepositoryName, tag: str) -> str:
        if route is None or not route.follows(comparison.before, repository, Tag(tag)):
            return ""
        return f"{route.spec.host_names[0]}/{route.remote_name(repository)}"

    for repository in comparison.repositories():
        name = RepositoryName(repository.name)
        before = route_of(comparison.before, name)
        after = route_of(comparison.after, name)
        lost_names = _other_names(comparison.before, before, name) - _other_names(comparison.after, after, name)
        if lost_names:
            reasons = [f"it would no longer be served {way}" for way, _ in sorted(lost_names)]
            comparison.add_repository(_UNREACHABLE, repository, reasons)
        if before == after:
            continue

        for tag in comparison.tags(repository):
            old_source = source(before, name, tag.name)
            new_source = source(after, name, tag.name)
            if new_source and new_source != old_source:
                comparison.add(_REPLACED, f"{name}:{tag.name}", [f"it would follow {new_source}"])
            elif old_source and not new_source:
                comparison.add(_DETACHED, f"{name}:{tag.name}", [f"it would no longer follow {old_source}"])


def _other_names(txn: ReadTxn, cache: UpstreamRoute | None, repository: RepositoryName) -> set[tuple[str, str]]:
    """Return the ways in which a mirror's clients reach a repository, each with the name that they use."""
    routes = [route for route in routes_without_url(txn) if route.selects(txn, repository)]
    if cache:
        routes.append(cache)

    names = set()
    for route in routes:
        ways = [f"as a mirror of {host}" for host in route.hosts]
        if route.spec.default and route.spec.prefix:
            ways.append("without its prefix")
        names |= {(way, str(route.remote_name(repository))) for way in ways}
    return names


CHECK = ImpactCheck("upstreams", (UPSTREAM_KIND,), _compare)
