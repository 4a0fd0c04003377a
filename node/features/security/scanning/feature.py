"""The declaration of the `scanning` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.security.scanning import catalogers, metrics, planner, worker
    from node.features.security.scanning.api import get_scan, request_scan
    from node.features.security.scanning.kinds import EXCEPTION, EXTERNAL_SCANNER, VEX_SOURCE
    from node.features.security.scanning.search.api import search_contents
    from node.resources.kinds import InternalKind

    return ServerParts(
        kinds=(EXTERNAL_SCANNER, EXCEPTION, VEX_SOURCE),
        internal_kinds=(InternalKind(catalogers.CHOICE_KIND),),
        controllers=(planner.CONTROLLER, worker.CONTROLLER),
        operations=(get_scan, request_scan, search_contents, catalogers.get_catalogers),
        peer_calls=(catalogers.member_cataloger,),
        metrics=metrics.METRICS,
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "image search",
            f"{__package__}.search.cli:search",
            "Find the scanned images that contain a vulnerability or a package.",
        ),
    ),
    server_parts=_server_parts,
)
