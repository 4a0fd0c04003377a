"""The declaration of the `imports` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.external.harbor.reservations import get_reservation, reserve_project
    from node.resources.kinds import InternalKind
    from node.resources.origins import RESERVATION_KIND

    return ServerParts(
        operations=(get_reservation, reserve_project),
        internal_kinds=(InternalKind(RESERVATION_KIND, is_restored=True),),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "image import", f"{__package__}.cli:import_images", "Copy images from another registry or an OCI layout."
        ),
        CliCommand(
            "image export", f"{__package__}.cli:export_layout", "Copy images to an OCI layout, for a closed network."
        ),
    ),
    server_parts=_server_parts,
)
