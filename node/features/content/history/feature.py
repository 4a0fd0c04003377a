"""The declaration of the `history` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.history import events, impact, pages, renames, rollback, trimming

    return ServerParts(
        impact_checks=(impact.CHECK,),
        controllers=(trimming.CONTROLLER,),
        operations=(
            events.list_events,
            events.list_recent_events,
            events.list_tag_history,
            renames.get_new_name,
            rollback.roll_back_tags,
        ),
        pages=(pages.PAGES,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "events", f"{__package__}.cli.events:events", "List the changes to the cluster, oldest first.", "Operations"
        ),
        CliCommand("tag history", f"{__package__}.cli.tags:history", "Show the changes to a tag, newest first."),
        CliCommand("tag rollback", f"{__package__}.cli.tags:rollback", "Move tags back to earlier manifests."),
    ),
    server_parts=_server_parts,
)
