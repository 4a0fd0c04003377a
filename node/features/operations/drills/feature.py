"""The declaration of the `drills` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.drills import api, forwarding, interruption, metrics, pages, runs, start
    from node.resources.kinds import InternalKind

    return ServerParts(
        operations=(
            start.get_drill_options,
            start.start_drill,
            api.list_drill_runs,
            api.get_drill_run,
            api.put_drill_progress,
            api.stop_drill,
            api.list_drill_reports,
        ),
        controllers=(interruption.CONTROLLER,),
        peer_calls=(forwarding.forwarded_drill_request, start.listener_certificate),
        pages=(pages.PAGES,),
        metrics=metrics.METRICS,
        internal_kinds=(InternalKind(runs.RUN_KIND),),
    )


FEATURE = Feature(server_parts=_server_parts)
