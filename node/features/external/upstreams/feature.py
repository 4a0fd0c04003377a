"""The declaration of the `upstreams` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.external.upstreams import cache, impact, pages
    from node.features.external.upstreams.api import list_upstreams
    from node.features.external.upstreams.kinds import UPSTREAM

    return ServerParts(
        kinds=(UPSTREAM,),
        impact_checks=(impact.CHECK,),
        operations=(list_upstreams,),
        peer_calls=(cache.upstream_job, cache.upstream_job_batch),
        pages=(pages.PAGES,),
        gateway_hooks=cache.gateway_hooks,
    )


FEATURE = Feature(server_parts=_server_parts)
