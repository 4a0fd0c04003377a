"""The rate at which every member surveys the others."""

import pytest

from node.features.placement.copies.controller import MAX_REQUESTS_PER_SECOND, URGENT_SECONDS, report_seconds


@pytest.mark.parametrize("peers", [2, 11, 63])
@pytest.mark.parametrize("is_urgent", [False, True])
def test_requests_of_a_member_do_not_grow_with_the_cluster(peers: int, is_urgent: bool) -> None:
    assert peers / report_seconds(peers, is_urgent=is_urgent) <= MAX_REQUESTS_PER_SECOND


def test_small_cluster_reports_missing_blobs_promptly() -> None:
    assert report_seconds(2, is_urgent=True) == URGENT_SECONDS
