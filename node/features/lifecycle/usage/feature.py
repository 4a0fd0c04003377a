"""The declaration of the `usage` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.usage import api, blob_reads, history, metrics, pages, recorder, sending

    return ServerParts(
        controllers=(sending.CONTROLLER, history.CONTROLLER, metrics.CONTROLLER),
        operations=(api.list_usage, api.get_project_usage, api.list_project_pulls, api.get_project_transfers),
        peer_calls=(sending.flush_usage, blob_reads.list_blob_reads),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
        gateway_hooks=recorder.gateway_hooks,
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "project usage",
            f"{__package__}.cli:usage",
            "Show the storage, transfers and pulls of projects in a period.",
        ),
    ),
    server_parts=_server_parts,
)
