"""Retention policies with their previews and runs, last-pull times, pins, and the purge of a digest."""

from node.features.lifecycle.retention import api, kinds, pins, pulls, purge, schedule
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(kinds.RETENTION_POLICY, kinds.PIN),
    controllers=(schedule.CONTROLLER, pulls.CONTROLLER),
    operations=(
        api.preview_retention,
        api.run_retention,
        api.list_retention_runs,
        api.undo_retention_run,
        pins.pin_images,
        pins.list_pins,
        pins.remove_pin,
        purge.purge_digest,
    ),
    peer_calls=(pulls.pending_pulls,),
)
