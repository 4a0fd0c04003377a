"""Tests for `PullReporter`, which deduplicates, retries and bounds the reports of pulled blobs."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from consensus.model.names import Digest, RepositoryName
from node.registry.remote import blobs as remote_blobs
from node.registry.remote.blobs import PullReporter
from tests.support.content import typed_digest
from tests.support.waiting import until

APP = RepositoryName("team/app")


class FakeReportCallback:
    """A report callback that fails a given number of times, and then records the reported blobs."""

    def __init__(self, failures: int = 0) -> None:
        self.reported: list[tuple[str, Digest]] = []
        self.failures = failures
        self.calls = 0

    async def __call__(self, blobs: Sequence[tuple[str, Digest]]) -> bool:
        self.calls += 1
        if self.calls > self.failures:
            self.reported += blobs
        return self.calls > self.failures


async def wait_for_reports(callback: FakeReportCallback, count: int) -> None:
    await until(lambda: len(callback.reported) >= count)


async def test_reports_are_deduplicated_and_retried_until_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_blobs, "REPORT_INTERVAL_SECONDS", 0.001)
    callback = FakeReportCallback(failures=2)
    reporter = PullReporter(callback)
    for _ in range(3):
        reporter.record(APP, typed_digest(b"one"))
        reporter.record(APP, typed_digest(b"two"))
    await wait_for_reports(callback, 2)
    assert (callback.reported, callback.calls) == (
        [("team/app", typed_digest(b"one")), ("team/app", typed_digest(b"two"))],
        3,
    )
    reporter.record(APP, typed_digest(b"one"))
    await wait_for_reports(callback, 3)
    await reporter.close()


async def test_first_pull_is_reported_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """The report may decide whether the next push is prefetched."""
    monkeypatch.setattr(remote_blobs, "REPORT_INTERVAL_SECONDS", 1000.0)
    callback = FakeReportCallback()
    reporter = PullReporter(callback)
    reporter.record(APP, typed_digest(b"one"))
    await wait_for_reports(callback, 1)
    await reporter.close()


async def test_pending_reports_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_blobs, "MAX_READS", 5)
    reporter = PullReporter(FakeReportCallback())
    for number in range(20):
        reporter.record(APP, typed_digest(b"%d" % number))
    assert len(reporter._pending) == 5
    await reporter.close()


async def test_a_repeated_pull_counts_as_the_latest() -> None:
    first = typed_digest(b"first")
    second = typed_digest(b"second")
    callback = FakeReportCallback()
    reporter = PullReporter(callback)
    for digest in (first, second, first):
        reporter.record(APP, digest)
    await wait_for_reports(callback, 2)
    await reporter.close()
    assert [digest for _, digest in callback.reported] == [second, first]
