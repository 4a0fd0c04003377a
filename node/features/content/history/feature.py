"""What the `history` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.history import events, rollback, trimming

    return ServerParts(
        kinds=(trimming.HISTORY_POLICY,),
        controllers=(trimming.CONTROLLER,),
        operations=(events.list_events, events.list_recent_events, events.list_tag_history, rollback.roll_back_tags),
    )


FEATURE = Feature(server_parts=_server_parts)
