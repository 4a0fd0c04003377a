"""Tests for the range request scheduler, against simulated sources and in simulated time."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.model.names import StoreId
from replication.fetch import scheduler as scheduler_module
from replication.fetch.scheduler import FailureCause, RangeRequest, RangeScheduler
from replication.pieces import Pieces
from tests.support.content import MIB
from tests.support.replication.simulated_sources import (
    FAR,
    LINK_RATE,
    NEAR,
    PIECE,
    STEP,
    BurstyTransfer,
    QueuedLastPieceTransfer,
    SharedLinkTransfer,
    SimulatedTransfer,
    SlowFirstRequestTransfer,
    simulate_transfer,
)
from tests.support.seeds import examples


def test_nearest_source_is_used_first_and_nothing_is_fetched_twice() -> None:
    simulation = simulate_transfer(40, far=4000, near=4000)
    assert simulation.run()
    assert simulation.received == 40 * PIECE
    assert [source for source, _, _ in simulation.requested[:4]] == [NEAR] * 4
    assert simulation.peak_requests <= scheduler_module.MAX_REQUESTS


def test_piece_needed_by_reader_is_requested_despite_request_limit() -> None:
    simulation = simulate_transfer(40, near=100)
    simulation.step()
    busy = scheduler_module.MAX_REQUESTS
    assert [piece for _, piece, _ in simulation.requested] == [*range(busy)]
    simulation.needed_offsets = [31 * PIECE + 7]
    simulation.step()
    assert simulation.requested[busy][1] == 31
    simulation.needed_offsets = [31 * PIECE + 500]
    assert simulation.run()
    assert simulation.requested[busy + 1][1] == 32


def test_unresponsive_source_is_replaced() -> None:
    simulation = simulate_transfer(8, near=0, far=2000)
    assert simulation.run(60)
    assert {source for source, _, _ in simulation.requested} == {NEAR, FAR}


def test_request_that_stalls_after_fast_start_is_hedged_quickly() -> None:
    """The estimate of the bytes in flight uses the current rate, not the earlier one."""
    pieces = Pieces(40 * MIB, MIB)
    scheduler = RangeScheduler(
        pieces, [NEAR, FAR], rtt_seconds=lambda source: 0.08 if source == NEAR else 0.15, max_requests=1
    )
    simulation = SimulatedTransfer(scheduler, pieces, {NEAR: 700_000, FAR: 700_000})
    for _ in range(6):
        simulation.step()
    simulation.rates[NEAR], stalled_at = 0, simulation.now
    while FAR not in {source for source, _, _ in simulation.requested}:
        simulation.step()
    assert simulation.now - stalled_at <= 4


@pytest.mark.parametrize("pieces", [1, 3, 40])
def test_trickling_request_is_overtaken(pieces: int) -> None:
    simulation = simulate_transfer(pieces, near=8, far=2000)
    assert simulation.run(60)
    assert simulation.received < 1.5 * pieces * PIECE + 4 * PIECE


@pytest.mark.parametrize("source_count", [1, 2])
def test_each_trickling_source_is_abandoned_after_two_stalls(source_count: int) -> None:
    simulation = simulate_transfer(30, near=8, far=12) if source_count == 2 else simulate_transfer(30, near=8)
    assert not simulation.run(source_count * scheduler_module.MAX_FAILURES * (scheduler_module.STALL_SECONDS + 2))


@pytest.mark.parametrize("interval", [1.0, 8.0])
def test_small_bursts_do_not_keep_transfer_alive(interval: float) -> None:
    pieces = Pieces(30 * MIB, MIB)
    scheduler = RangeScheduler(pieces, [NEAR], rtt_seconds=lambda _: 0.01)
    simulation = BurstyTransfer(
        scheduler, pieces, {}, interval_seconds=interval, burst=int(interval * scheduler_module.STALL_RATE / 32)
    )
    assert not simulation.run(120)


def test_few_bytes_before_each_failure_do_not_reset_retry_budget() -> None:
    simulation = simulate_transfer(30, near=8)
    simulation.failure_of = lambda request: FailureCause.UNREACHABLE if request.position > request.start else None
    assert not simulation.run(2 * scheduler_module.STALL_SECONDS)


def test_fast_start_does_not_extend_stall_timeout() -> None:
    simulation = simulate_transfer(900, near=4000)
    for _ in range(20):
        simulation.step()
    assert not simulation.cancelled
    simulation.rates[NEAR] = 8
    started_at = simulation.now
    while not simulation.cancelled:
        simulation.step()
    assert simulation.now - started_at <= scheduler_module.STALL_SECONDS + 2 * STEP
    assert not simulation.run(30)


@pytest.mark.parametrize("turn", [0, LINK_RATE // 2, LINK_RATE])
def test_queueing_on_narrow_link_is_not_treated_as_stall(turn: int) -> None:
    """Sixteen requests share 1 Mbit/s, either evenly or by taking turns of `turn` bytes."""
    pieces = Pieces(400 * MIB, 4 * MIB)
    scheduler = RangeScheduler(pieces, [NEAR], rtt_seconds=lambda _: 0.01)
    simulation = SharedLinkTransfer(scheduler, pieces, {}, quantum_bytes=turn)
    end = simulation.now + 300
    while simulation.now < end:
        simulation.step()
    assert len(simulation.scheduler.requests) >= scheduler_module.MAX_REQUESTS
    assert not simulation.cancelled
    assert simulation.received == pytest.approx(300 * LINK_RATE, rel=0.05)


def test_piece_queued_behind_long_pieces_is_requested_once() -> None:
    pieces = Pieces(6 * MIB + 77, MIB)
    simulation = QueuedLastPieceTransfer(
        RangeScheduler(pieces, [NEAR], rtt_seconds=lambda _: 0.01), pieces, {NEAR: 100_000}
    )
    assert simulation.run()
    assert [piece for _, piece, _ in simulation.requested] == [*range(7)]
    assert simulation.received == 6 * MIB + 77


def test_only_one_piece_is_hedged_while_no_data_arrives() -> None:
    simulation = simulate_transfer(7, near=0)
    for _ in range(16):
        simulation.step()
    assert [piece for _, piece, _ in simulation.requested] == [*range(7), 0]
    simulation.rates[NEAR] = 500
    assert simulation.run()
    assert simulation.received <= 8 * PIECE


def test_one_trickling_source_does_not_slow_transfer() -> None:
    simulation = simulate_transfer(64, {NEAR: 0.01, FAR: 0.1, StoreId("third"): 0.2}, near=1, far=1000, third=1000)
    assert simulation.run(120)


def test_hedged_request_starts_at_received_offset() -> None:
    simulation = simulate_transfer(1, near=400, far=400)
    simulation.step()
    simulation.rates[NEAR] = 0
    assert simulation.run(60)
    assert simulation.requested == [(NEAR, 0, 0), (FAR, 0, 100)]
    assert simulation.received == PIECE


def test_disconnecting_source_is_retried_while_it_makes_progress() -> None:
    simulation = simulate_transfer(3, near=2000)
    broken: set[int] = set()

    def fail_once(request: RangeRequest) -> FailureCause | None:
        if request.position > request.start and request.piece not in broken:
            broken.add(request.piece)
            return FailureCause.UNREACHABLE
        return None

    simulation.failure_of = fail_once
    assert simulation.run()
    assert simulation.received == 3 * PIECE


@pytest.mark.parametrize("cause", [FailureCause.UNREACHABLE, FailureCause.BAD_RESPONSE, FailureCause.NOT_FOUND])
def test_transfer_fails_quickly_when_every_source_fails(cause: FailureCause) -> None:
    simulation = simulate_transfer(30, near=1, far=1)
    simulation.failure_of = lambda request: cause
    assert not simulation.run(5)
    assert simulation.scheduler.all_not_found == (cause is FailureCause.NOT_FOUND)
    assert len(simulation.requested) <= 40


def test_transfer_from_unresponsive_source_fails_in_bounded_time() -> None:
    simulation = simulate_transfer(30, near=0)
    assert not simulation.run(20)
    assert simulation.scheduler.is_exhausted(simulation.now)


def test_transfer_survives_short_outage_but_not_long_one() -> None:
    for seconds, expected in ((8.0, True), (30.0, False)):
        simulation = simulate_transfer(30, near=500)

        def fails(
            request: RangeRequest, simulation: SimulatedTransfer = simulation, end: float = 103 + seconds
        ) -> FailureCause | None:
            return FailureCause.UNREACHABLE if 103 < simulation.now < end else None

        simulation.failure_of = fails
        assert simulation.run() is expected


def test_source_with_bad_response_is_not_retried() -> None:
    simulation = simulate_transfer(20, near=1000, far=1000)
    simulation.failure_of = lambda request: FailureCause.BAD_RESPONSE if request.source == NEAR else None
    assert simulation.run()
    assert sum(source == NEAR for source, _, _ in simulation.requested) <= scheduler_module.MAX_REQUESTS


def test_banned_source_is_cancelled_and_not_retried() -> None:
    simulation = simulate_transfer(20, near=100, far=100)
    simulation.step()
    simulation.scheduler.ban_source(NEAR)
    assert {request.source for request in simulation.scheduler.requests_to_cancel(simulation.now)} == {NEAR}
    request_count = len(simulation.requested)
    for request in simulation.scheduler.requests_to_cancel(simulation.now):
        simulation.scheduler.on_finished(request, FailureCause.BAD_RESPONSE, simulation.now)
    assert not simulation.scheduler.all_corrupt
    assert simulation.run()
    assert {source for source, _, _ in simulation.requested[request_count:]} == {FAR}
    simulation.scheduler.ban_source(FAR)
    assert simulation.scheduler.all_corrupt


def test_suspect_piece_has_one_request_at_a_time() -> None:
    simulation = simulate_transfer(1, near=0, far=100)
    simulation.scheduler.suspect_pieces.add(0)
    assert simulation.run(20)  # The stalled request is cancelled before the next one starts.
    assert [source for source, _, _ in simulation.requested] == [NEAR, FAR]
    assert simulation.peak_requests == 1


def test_invalidating_range_cancels_its_requests() -> None:
    simulation = simulate_transfer(2, near=100)
    simulation.step()
    simulation.scheduler.invalidate_range(0, PIECE)
    assert [request.piece for request in simulation.scheduler.requests_to_cancel(simulation.now)] == [0]


def test_unverifiable_blob_uses_single_source() -> None:
    simulation = simulate_transfer(60, spread=False, near=500, far=500)
    assert simulation.run()
    assert {source for source, _, _ in simulation.requested} == {NEAR}


def test_unverifiable_blob_stays_with_slow_source() -> None:
    simulation = simulate_transfer(8, spread=False, near=100, far=5000)
    simulation.run()
    assert {source for source, _, _ in simulation.requested} == {NEAR}


def test_completed_request_is_not_cancelled() -> None:
    simulation = simulate_transfer(1, near=500, far=500)
    request = simulation.scheduler.next((), simulation.now)
    assert request
    simulation.scheduler.on_bytes(request, PIECE, simulation.now)
    simulation.pieces.add(0, PIECE)
    assert simulation.scheduler.requests_to_cancel(simulation.now) == []


def test_no_sources_is_exhausted_and_empty_blob_needs_no_request() -> None:
    assert RangeScheduler(Pieces(5, 5), [], rtt_seconds=lambda _: 1.0).is_exhausted(0.0)
    assert RangeScheduler(Pieces(0, 5), [NEAR], rtt_seconds=lambda _: 1.0).next([], 0.0) is None


def test_transfer_starts_with_maximum_concurrency() -> None:
    simulation = simulate_transfer(400, near=1000)
    simulation.step()
    assert len(simulation.scheduler.requests) == scheduler_module.MAX_REQUESTS


@pytest.mark.parametrize(("slow_rate", "hedged"), [(400, True), (700, False)])
def test_slow_request_is_hedged_at_end_of_transfer(slow_rate: int, hedged: bool) -> None:
    size = 3200
    pieces = Pieces(20 * size, size)
    simulation = SlowFirstRequestTransfer(
        RangeScheduler(pieces, [NEAR], rtt_seconds=lambda _: 0.1), pieces, {NEAR: 1000}, slow_rate=slow_rate
    )
    assert simulation.run()
    assert [piece for _, piece, _ in simulation.requested].count(0) == 1 + hedged
    assert simulation.received < 20.5 * size


def test_near_source_gets_fewer_concurrent_requests() -> None:
    simulation = simulate_transfer(400, {NEAR: 0.001, FAR: 0.1}, near=1000, far=1000)
    simulation.step()
    assert [source for source, _, _ in simulation.requested] == [NEAR] * scheduler_module.NEAR_REQUESTS


def test_max_requests_is_respected_with_waiting_readers() -> None:
    simulation = simulate_transfer(50, near=100)
    simulation.scheduler.max_requests = 1
    simulation.needed_offsets = [0, 30 * PIECE]
    simulation.step()
    assert len(simulation.scheduler.requests) == 1


@settings(max_examples=examples(60))
@given(
    st.integers(1, 30),
    st.dictionaries(st.sampled_from(["a", "b", "c"]), st.sampled_from([0, 3, 400, 5000]), min_size=1),
    st.randoms(use_true_random=False),
    st.floats(0, 0.3),
)
def test_transfer_completes_with_one_good_source(
    count: int, rates: dict[str, float], rng: random.Random, failure_rate: float
) -> None:
    """However the other sources fail, the whole blob arrives and the amount of duplicate data is bounded."""
    causes = [FailureCause.UNREACHABLE, FailureCause.BAD_RESPONSE, FailureCause.NOT_FOUND]
    rates = {**rates, "good": 3000}
    rtts = {StoreId(name): rng.random() for name in rates}
    simulation = simulate_transfer(count, rtts, spread=True, **rates)

    def fails(request: RangeRequest) -> FailureCause | None:
        if request.source != "good" and rng.random() < failure_rate:
            return rng.choice(causes)
        return None

    simulation.failure_of = fails
    assert simulation.run()
    assert simulation.peak_requests <= scheduler_module.MAX_REQUESTS + scheduler_module.URGENT_REQUESTS
    assert simulation.received <= 3 * count * PIECE + 20 * PIECE


def test_source_added_during_transfer_is_used() -> None:
    simulation = simulate_transfer(40, near=0)
    assert not simulation.run(60)
    simulation = simulate_transfer(40, near=0)
    simulation.step()
    simulation.rates[FAR] = 2000
    simulation.scheduler.add_sources([FAR, NEAR])
    assert simulation.run(60)
    simulation.scheduler.add_sources([FAR])
    assert not simulation.scheduler.all_not_found


def test_blob_is_not_lost_while_added_source_may_have_it() -> None:
    scheduler = RangeScheduler(Pieces(5, 5), [NEAR], rtt_seconds=lambda _: 1.0)
    request = scheduler.next([0], 0.0)
    assert request
    scheduler.on_finished(request, scheduler_module.FailureCause.NOT_FOUND, 0.0)
    assert scheduler.all_not_found
    assert scheduler.is_exhausted(0.0)
    scheduler.add_sources([NEAR])  # Adding a source again does not clear its earlier result.
    assert scheduler.all_not_found
    scheduler.add_sources([FAR])
    assert not scheduler.all_not_found
    assert not scheduler.is_exhausted(0.0)


def test_next_piece_is_requested_one_round_trip_early() -> None:
    pieces = Pieces(40 * PIECE, PIECE)
    scheduler = RangeScheduler(pieces, [FAR], rtt_seconds=lambda _: 0.1)
    requests = [request for _ in range(scheduler_module.MAX_REQUESTS) if (request := scheduler.next([], 0.0))]
    assert len(requests) == scheduler_module.MAX_REQUESTS
    assert scheduler.next([], 0.0) is None
    for request in requests:
        scheduler.on_bytes(request, PIECE // 2, 1.0)
    assert scheduler.next([], 1.5) is None
    scheduler.on_bytes(requests[0], PIECE // 2 - 10, 1.5)
    assert scheduler.is_finishing(requests[0], 1.5)
    early = scheduler.next([], 1.5)
    assert early
    assert early.piece == scheduler_module.MAX_REQUESTS
    assert scheduler.next([], 1.5) is None


@pytest.mark.parametrize(
    ("cause", "seconds"), [(FailureCause.STALLED, 1), (FailureCause.BUSY, scheduler_module.MAX_BUSY_SECONDS)]
)
def test_a_busy_source_is_retried_for_longer_than_a_stalled_one(cause: FailureCause, seconds: float) -> None:
    scheduler = RangeScheduler(Pieces(PIECE, PIECE), [NEAR], rtt_seconds=lambda _: 0.1)
    now = 0.0
    while request := scheduler.next([], now):
        scheduler.on_finished(request, cause, now)
        now += 1
    assert scheduler.is_exhausted(now)
    assert seconds <= now <= seconds + 1


def test_a_late_process_neither_hedges_nor_cancels_its_requests() -> None:
    scheduler = RangeScheduler(Pieces(PIECE, PIECE), [NEAR, FAR], rtt_seconds=lambda _: 0.1)
    request = scheduler.next([], 0)
    scheduler.excuse(29.5, 30)
    assert (scheduler.next([], 30), scheduler.requests_to_cancel(30)) == (None, [])
    assert scheduler.requests_to_cancel(30 + scheduler_module.FIRST_BYTE_SECONDS) == [request]
