"""The declaration of the `divergence` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.divergence import check, compare, metrics

    return ServerParts(
        controllers=(check.CONTROLLER, compare.CONTROLLER),
        operations=(check.start_check, check.get_check),
        peer_calls=(compare.hashes,),
        metrics=metrics.METRICS,
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "admin check", f"{__package__}.cli:check", "Check that all members have the same metadata.", "Health"
        ),
        CliCommand(
            "admin salvage",
            f"{__package__}.cli:salvage",
            "List the writes that only this halted member has, and export their images.",
            "Recovery",
        ),
    ),
    server_parts=_server_parts,
)
