"""The declaration of the `retention` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.lifecycle.retention import api, impact, kinds, metrics, pages, pins, pulls, purge, runs, schedule

    return ServerParts(
        kinds=(kinds.RETENTION_POLICY, kinds.PIN),
        impact_checks=(impact.CHECK,),
        controllers=(schedule.CONTROLLER, pulls.CONTROLLER),
        operations=(
            api.preview_retention,
            api.run_retention,
            api.list_retention_runs,
            api.undo_retention_run,
            api.import_pull_times,
            pins.pin_images,
            pins.list_pins,
            pins.remove_pin,
            purge.purge_digest,
        ),
        peer_calls=(pulls.pending_pulls,),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
        internal_kinds=(runs.RETENTION_RUNS,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "retention",
            f"{__package__}.cli:retention",
            "Preview, run and undo the removal of old images.",
            "Images",
        ),
        CliCommand("image pin", f"{__package__}.cli:pin", "Protect images that are in use from retention policies."),
        CliCommand(
            "image purge", f"{__package__}.cli:purge", "Permanently delete an image or a layer from all regions."
        ),
    ),
    server_parts=_server_parts,
)
