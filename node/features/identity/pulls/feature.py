"""The declaration of the `pulls` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.identity.pulls import consumers

    return ServerParts(operations=(consumers.list_consumers,), peer_calls=(consumers.member_consumers,))


FEATURE = Feature(server_parts=_server_parts)
