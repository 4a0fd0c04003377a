"""The declaration of the `advisories` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.security.advisories import api, feeds, matching, metrics, notices, pages, sources

    return ServerParts(
        kinds=(sources.SOURCE,),
        controllers=(matching.CONTROLLER, notices.CONTROLLER, sources.CONTROLLER),
        operations=(
            api.get_advisory_status,
            api.set_up_advisories,
            api.upload_feed_part,
            api.publish_feeds,
            api.remove_feed,
        ),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
        internal_kinds=(feeds.FEEDS, feeds.TASKS),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "advisories",
            f"{__package__}.cli:advisories",
            "Manage the advisories against which packages are matched.",
            "Security",
        ),
    ),
    server_parts=_server_parts,
)
