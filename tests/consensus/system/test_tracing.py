"""Sampling, and the propagation of the current span."""

from __future__ import annotations

import asyncio

import pytest

from consensus.system import tracing
from tests.support.gateway.traces import PARENT_ID, TRACE_ID, TRACEPARENT, RecordedSpan, recorded_spans
from tests.support.waiting import until

SAMPLED = TRACEPARENT.encode()


def test_nothing_is_sampled_while_tracing_is_off() -> None:
    assert tracing.sample(SAMPLED, may_start_trace=True) is None
    with tracing.child_span("work", TRACEPARENT) as span:
        assert (span, tracing.traceparent()) == (None, "")


def test_header_overrides_the_ratio() -> None:
    with recorded_spans(ratio=0.0):
        span = RecordedSpan.of(tracing.sample(SAMPLED, may_start_trace=False))
        assert (span.trace_id, span.parent_id) == (TRACE_ID, PARENT_ID)
        assert tracing.sample(None, may_start_trace=True) is None
    with recorded_spans(ratio=1.0):
        assert tracing.sample(SAMPLED[:-2] + b"02", may_start_trace=True) is None


@pytest.mark.parametrize(
    "header",
    [
        None,
        b"\xff nonsense",
        SAMPLED.upper(),
        SAMPLED + b"\n",
        pytest.param(SAMPLED + b"-" * 100_000, id="huge"),
        b"ff" + SAMPLED[2:],
        SAMPLED.replace(TRACE_ID.encode(), b"0" * 32),
        SAMPLED.replace(PARENT_ID.encode(), b"0" * 16),
    ],
)
def test_invalid_header_is_treated_as_absent(header: bytes | None) -> None:
    with recorded_spans(ratio=1.0):
        assert tracing.sample(header, may_start_trace=False) is None
        root = RecordedSpan.of(tracing.sample(header, may_start_trace=True))
    assert (root.parent_id, len(root.trace_id)) == ("", 32)


def test_spans_nest_and_record_errors() -> None:
    with recorded_spans() as spans, tracing.child_span("outer", TRACEPARENT):
        with pytest.raises(KeyError), tracing.child_span("inner", tracing.traceparent()):
            raise KeyError
        header = tracing.traceparent()
    inner, outer = spans
    assert (inner.name, inner.trace_id, inner.parent_id, inner.error) == ("inner", TRACE_ID, outer.span_id, "KeyError")
    assert (outer.name, outer.parent_id, outer.error) == ("outer", PARENT_ID, "")
    assert header == f"00-{TRACE_ID}-{outer.span_id}-01"


async def test_task_leaves_the_trace_when_the_span_that_started_it_ends() -> None:
    seen, has_ended = list[bool](), asyncio.Event()

    async def long_lived() -> None:
        seen.append(bool(tracing.traceparent()))
        await has_ended.wait()
        seen.append(bool(tracing.traceparent()))

    with recorded_spans():
        with tracing.child_span("request", TRACEPARENT):
            task = asyncio.create_task(long_lived())
            await asyncio.sleep(0)
        has_ended.set()
        await task
    assert seen == [True, False]


async def wait_for_work() -> None:
    with tracing.between_rounds():
        await asyncio.sleep(0)


@pytest.mark.parametrize("in_own_task", [False, True])
async def test_each_round_of_a_job_is_one_trace(*, in_own_task: bool) -> None:
    async def job() -> None:
        await wait_for_work()
        with tracing.child_span("commit", tracing.traceparent()):
            pass
        await wait_for_work()
        raise KeyError

    with recorded_spans(ratio=1.0) as spans:
        with pytest.raises(KeyError), tracing.background_job("gc"):
            await (asyncio.create_task(job()) if in_own_task else job())
        await until(lambda: len(spans) == 3)

    commit, first, second = spans
    assert (first.name, first.parent_id, first.error) == ("controller gc", "", "")
    assert (second.name, second.parent_id, second.error) == ("controller gc", "", "KeyError")
    assert commit.parent_id == first.span_id
    assert first.trace_id != second.trace_id


async def test_request_that_waits_stays_in_its_trace() -> None:
    with recorded_spans(ratio=1.0), tracing.child_span("request", TRACEPARENT):
        await wait_for_work()
        assert TRACE_ID in tracing.traceparent()


async def test_endless_round_leaves_its_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracing, "MAX_ROUND_SECONDS", 0.0)
    with recorded_spans(ratio=1.0) as spans, tracing.background_job("gc"):
        await wait_for_work()
        await until(lambda: spans)
        assert not tracing.traceparent()
