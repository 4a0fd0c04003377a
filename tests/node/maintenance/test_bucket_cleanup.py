"""A bucket is listed at the start and then daily, unless there is a reason to list it earlier."""

from unittest.mock import Mock

import pytest

from consensus.system import clock
from node.cluster.settings import ClusterSettings
from node.maintenance.bucket_cleanup import ListingSchedule

DAY = 86400


@pytest.mark.parametrize(
    ("grace_seconds", "rules_version", "has_succeeded", "pause_seconds"),
    [
        (DAY, 1, True, DAY),
        (30 * DAY, 1, True, DAY),
        (3600, 1, True, 3600),
        (30, 1, True, 19 * 100),
        (DAY, 2, True, 600),
        (DAY, 1, False, 600),
    ],
)
def test_pause_after_a_listing_of_100_seconds(
    monkeypatch: pytest.MonkeyPatch, grace_seconds: int, rules_version: int, has_succeeded: bool, pause_seconds: int
) -> None:
    monotonic = Mock(return_value=0.0)
    monkeypatch.setattr(clock, "monotonic", monotonic)
    settings = ClusterSettings(gc_grace_seconds=grace_seconds)
    schedule = ListingSchedule()
    assert schedule.is_due(settings, 1)
    monotonic.return_value = 100.0
    schedule.record_listing(0.0, has_succeeded=has_succeeded)

    for elapsed_seconds in (0, pause_seconds - 1, pause_seconds):
        monotonic.return_value = 100.0 + elapsed_seconds
        assert schedule.is_due(settings, rules_version) == (elapsed_seconds == pause_seconds)
