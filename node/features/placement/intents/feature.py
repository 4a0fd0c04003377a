"""The declaration of the `intents` feature. The gateways' part is in `node.registry.intents`."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.intents import controller
    from node.registry.intents import metrics

    return ServerParts(controllers=(controller.CONTROLLER,), metrics=metrics.METRICS)


FEATURE = Feature(server_parts=_server_parts)
