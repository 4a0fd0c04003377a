"""The declaration of the `mirrors` feature."""

from dataclasses import replace

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.external.mirrors import conflicts, impact, metrics, pages
    from node.features.external.mirrors.controller import CONTROLLER
    from node.features.external.mirrors.kinds import MIRROR
    from node.features.external.mirrors.status import list_mirrors, mirror_report

    return ServerParts(
        kinds=(replace(MIRROR, find_problems=impact.residency_warnings),),
        impact_checks=(impact.CHECK,),
        controllers=(CONTROLLER,),
        operations=(list_mirrors, conflicts.list_mirror_conflicts),
        peer_calls=(mirror_report,),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
    )


FEATURE = Feature(server_parts=_server_parts)
