"""The declaration of the `residency` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.residency import enforcer, impact

    return ServerParts(impact_checks=(impact.CHECK,), controllers=(enforcer.CONTROLLER,))


FEATURE = Feature(server_parts=_server_parts)
