"""The declaration of the `warming` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.warming import api, controller, jobs, pages, pulls, survey

    return ServerParts(
        controllers=(controller.CONTROLLER,),
        operations=(api.list_warmings, api.preview_warming, api.start_warming, api.get_warming, api.cancel_warming),
        pages=(pages.PAGES,),
        peer_calls=(pulls.pulled_images, survey.store_room, jobs.warming_progress),
        internal_kinds=(jobs.WARMINGS,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "region warm",
            f"{__package__}.cli:warm",
            "Copy the images that were pulled lately to a region, most used first.",
        ),
    ),
    server_parts=_server_parts,
)
