"""The declaration of the `regions` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.regions import api, controller, peer_api_check, withdrawal
    from node.management.member_health import member_health
    from node.metadata.drains import DRAINS

    return ServerParts(
        controllers=(controller.CONTROLLER,),
        operations=(api.list_regions, api.drain_region, api.get_drain, api.undrain_region),
        peer_calls=(member_health, peer_api_check.call_back),
        gateway_hooks=withdrawal.gateway_hooks,
        internal_kinds=(DRAINS,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "region",
            f"{__package__}.cli:region",
            "Drain and warm regions, watch their transfers, and route clients to them with DNS.",
            "Operations",
        ),
    ),
    server_parts=_server_parts,
)
