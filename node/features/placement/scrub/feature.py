"""The declaration of the `scrub` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.scrub import scrub
    from node.features.placement.scrub.metrics import METRICS

    return ServerParts(metrics=METRICS, controllers=(scrub.CONTROLLER,))


FEATURE = Feature(server_parts=_server_parts)
