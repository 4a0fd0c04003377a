"""The declaration of the `anomalies` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.identity.anomalies import api, controller, metrics, pages, summary

    return ServerParts(
        controllers=(controller.CONTROLLER,),
        operations=(api.list_anomalies,),
        peer_calls=(summary.recent_activity, controller.save_profiles),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "audit anomalies",
            f"{__package__}.cli:anomalies",
            "List the unusual activity that the cluster has detected, newest first.",
        ),
    ),
    server_parts=_server_parts,
)
