"""The declaration of the `scrub` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.scrub import scrub

    return ServerParts(controllers=(scrub.CONTROLLER,))


FEATURE = Feature(server_parts=_server_parts)
