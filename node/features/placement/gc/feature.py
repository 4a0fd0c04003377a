"""The declaration of the `gc` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.gc import collector, controller, erasure, impact, metrics, preview, unknown

    return ServerParts(
        controllers=(controller.CONTROLLER, collector.CONTROLLER),
        operations=(preview.get_gc_status, unknown.get_unknown_blobs, unknown.delete_unknown_blobs),
        impact_checks=(impact.CHECK,),
        metrics=metrics.METRICS,
        peer_calls=(erasure.purge_blobs, unknown.scan_store),
    )


FEATURE = Feature(
    commands=(
        CliCommand("admin gc", f"{__package__}.cli:gc", "Inspect garbage collection and unknown blobs.", "Operations"),
    ),
    server_parts=_server_parts,
)
