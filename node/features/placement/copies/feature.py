"""The declaration of the `copies` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.cluster.members import OUTAGE_KIND, STORES_KIND
    from node.features.placement.copies import api, controller, impact, metrics, outages, publisher
    from node.resources.kinds import InternalKind

    return ServerParts(
        impact_checks=(impact.CHECK,),
        controllers=(controller.CONTROLLER, controller.REPORTER, outages.CONTROLLER, publisher.CONTROLLER),
        operations=(api.get_blob_safety,),
        metrics=metrics.METRICS,
        internal_kinds=(InternalKind(STORES_KIND), InternalKind(OUTAGE_KIND)),
    )


FEATURE = Feature(server_parts=_server_parts)
