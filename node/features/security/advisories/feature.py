"""What the `advisories` feature adds to a node and to the CLI."""

from node.features.declaration import Command, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.security.advisories import api, matching, metrics, notices, pages, sources

    return ServerParts(
        kinds=(sources.SOURCE,),
        controllers=(matching.CONTROLLER, notices.CONTROLLER, sources.CONTROLLER),
        operations=(api.get_advisory_status, api.upload_feed_part, api.publish_feeds, api.remove_feed),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
    )


FEATURE = Feature(
    commands=(
        Command(
            "advisories",
            f"{__package__}.cli:advisories",
            "Manage the advisories against which packages are matched.",
            "Security",
        ),
    ),
    server_parts=_server_parts,
)
