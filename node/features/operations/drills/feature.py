"""The declaration of the `drills` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.drills import api, forwarding, interruption, metrics, pages, runs, start
    from node.features.operations.drills.evidence.api import get_drill_evidence
    from node.features.operations.drills.schedules import job, kinds, launch, records, status

    return ServerParts(
        kinds=(kinds.DRILL_SCHEDULE,),
        operations=(
            status.list_drill_schedules,
            start.get_drill_options,
            start.start_drill,
            api.list_drill_runs,
            api.get_drill_run,
            api.put_drill_progress,
            api.stop_drill,
            api.list_drill_reports,
            get_drill_evidence,
        ),
        controllers=(interruption.CONTROLLER, job.CONTROLLER, status.REPORTER),
        peer_calls=(forwarding.forwarded_drill_request, start.listener_certificate, launch.start_scheduled_drill),
        pages=(pages.PAGES,),
        metrics=metrics.METRICS,
        internal_kinds=(
            runs.DRILL_RUNS,
            runs.SKIPPED_RUNS,
            records.SCHEDULE_RECORDS,
        ),
    )


FEATURE = Feature(server_parts=_server_parts)
