"""The images that a change would add to backups or leave out of them, and the backups that it would delete."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from consensus.model.policy import RESIDENCY_KIND
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from node.features.operations.backup.kinds import BACKUP_SCHEDULE, BackupSchedule
from node.resources.comparison import Comparison, Effect, ImpactCheck

_COPIED = Effect("copy", "backups would copy {}")
_LEFT_OUT = Effect("restrict", "future backups would leave out {}")
_DENIED = Effect("warn", "backups would fail, because residency rules keep {} out of them")
_PRUNED = Effect("remove", "the next backup would delete up to {}")


def _compare(comparison: Comparison) -> None:
    before = _schedules(comparison.before)
    after = _schedules(comparison.after)
    for name, schedule in after.items():
        old = before.get(name, schedule)
        if old.destination == schedule.destination and schedule.keep < old.keep:
            reason = f"keep falls from {old.keep} to {schedule.keep}"
            comparison.add(_PRUNED, schedule.destination, [reason], count=old.keep - schedule.keep, unit="older backup")

    def destinations(txn: ReadTxn, schedules: Iterable[BackupSchedule], repository: str) -> set[str]:
        policy = txn.policy().policy
        return {
            schedule.destination
            for schedule in schedules
            if schedule.scope(txn, comparison.regions).is_copied(policy, repository)
        }

    def failing(txn: ReadTxn, schedules: dict[str, BackupSchedule], repository: str) -> set[str]:
        policy = txn.policy().policy
        scopes = {name: schedule.scope(txn, comparison.regions) for name, schedule in schedules.items()}
        included = {name: scope for name, scope in scopes.items() if scope.includes(repository)}
        return {name for name, scope in included.items() if not scope.is_copied(policy, repository)}

    for repository in comparison.repositories():
        denied = failing(comparison.after, after, repository.name) - failing(comparison.before, before, repository.name)
        reasons = [f"BackupSchedule {name} needs an allowed region, or except_repositories" for name in sorted(denied)]
        comparison.add_repository(_DENIED, repository, reasons)

        old_urls = destinations(comparison.before, before.values(), repository.name)
        new_urls = destinations(comparison.after, after.values(), repository.name)
        comparison.add_repository(_COPIED, repository, [f"copied to {url}" for url in sorted(new_urls - old_urls)])
        if not new_urls:
            comparison.add_repository(_LEFT_OUT, repository, [f"no longer copied to {url}" for url in sorted(old_urls)])


def _schedules(txn: ReadTxn) -> dict[str, BackupSchedule]:
    return {
        stored.name: msgspec.convert(BACKUP_SCHEDULE.without_secrets(stored.spec), BackupSchedule)
        for stored in list_resources(txn, BACKUP_SCHEDULE.name)
    }


CHECK = ImpactCheck("backups", (BACKUP_SCHEDULE.name, RESIDENCY_KIND), _compare)
