"""The declaration of the `copies` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.cluster.members import MEMBER_STORES, STORE_OUTAGES
    from node.features.placement.copies import api, controller, impact, metrics, outages, publisher

    return ServerParts(
        impact_checks=(impact.CHECK,),
        controllers=(controller.CONTROLLER, controller.REPORTER, outages.CONTROLLER, publisher.CONTROLLER),
        operations=(api.get_blob_safety,),
        metrics=metrics.METRICS,
        internal_kinds=(MEMBER_STORES, STORE_OUTAGES),
    )


FEATURE = Feature(server_parts=_server_parts)
