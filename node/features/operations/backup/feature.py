"""The declaration of the `backup` feature."""

from dataclasses import replace

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.cluster.outbound_pause import OUTBOUND_PAUSES
    from node.features.operations.backup import (
        impact,
        kinds,
        members,
        metrics,
        pages,
        resume,
        review,
        schedule,
        verifications,
    )

    return ServerParts(
        kinds=(replace(kinds.BACKUP_SCHEDULE, review=review.review_schedules),),
        impact_checks=(impact.CHECK,),
        controllers=(schedule.CONTROLLER, schedule.REPORTER),
        peer_calls=(members.backup_destination, review.check_backup_archive),
        operations=(
            schedule.list_backup_schedules,
            schedule.run_backup_schedule,
            verifications.record_backup_verifications,
            resume.resume_outbound,
        ),
        metrics=metrics.METRICS,
        pages=(pages.PAGES,),
        internal_kinds=(schedule.BACKUP_STATUSES, OUTBOUND_PAUSES),
    )


FEATURE = Feature(
    commands=(
        CliCommand("backup", f"{__package__}.cli:backup", "Back up the registry, and restore it.", "Operations"),
        CliCommand(
            "admin clean-backups",
            f"{__package__}.cli:clean",
            "List or delete the files that no backup needs.",
            "Operations",
        ),
        CliCommand(
            "admin resume-outbound",
            f"{__package__}.resume_cli:resume",
            "Let a restored cluster write to other systems.",
        ),
    ),
    server_parts=_server_parts,
)
