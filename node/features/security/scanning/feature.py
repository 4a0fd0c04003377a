"""The declaration of the `scanning` feature."""

from dataclasses import replace

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:

    from node.features.security.scanning import members, metrics, planner, worker
    from node.features.security.scanning.api import get_scan, request_scan
    from node.features.security.scanning.kinds import EXCEPTION, EXTERNAL_SCANNER, VEX_SOURCE
    from node.features.security.scanning.search.api import search_contents
    from node.features.security.scanning.suppression.review import review_vex_sources

    return ServerParts(
        kinds=(EXTERNAL_SCANNER, EXCEPTION, replace(VEX_SOURCE, review=review_vex_sources)),
        controllers=(planner.CONTROLLER, worker.CONTROLLER),
        operations=(get_scan, request_scan, search_contents, members.get_scanners, members.list_external_scanners),
        peer_calls=(members.member_scanner,),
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
