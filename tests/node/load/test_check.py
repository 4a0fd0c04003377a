"""The health check that names what waits on a busy node."""

import asyncio

from node.health.checks import PASSED
from node.load import check
from node.load.check import LoadCheck
from node.telemetry.waits import WaitReason, waiting
from tests.support.virtual_time import on_virtual_time


@on_virtual_time
async def test_check_adds_up_the_waits_of_all_gateways_and_forgets_a_silent_one(tmp_path):
    first, second, reader = (LoadCheck(tmp_path / "load", 2) for _ in range(3))
    with waiting(WaitReason.UPLOAD):
        first.publish(0, 0.0)
        assert reader.outcome() == PASSED

        await asyncio.sleep(12)
        first.publish(0, 0.0)
        with waiting(WaitReason.COLD_BLOB):
            second.publish(1, 0.0)

    outcome = reader.outcome()
    assert outcome.state == "warning"
    assert outcome.cause == "busy, with 2 new uploads, 1 cold blob request waiting, the oldest for 12 s"
    await asyncio.sleep(check.VALID_SECONDS)
    assert not reader.is_busy()


@on_virtual_time
async def test_node_stays_busy_when_all_waiting_requests_are_refused_and_repeated(tmp_path):
    load = LoadCheck(tmp_path / "load", 1)
    with waiting(WaitReason.UPLOAD):
        await asyncio.sleep(20)
    with waiting(WaitReason.UPLOAD):
        load.publish(0, 0.0)
        assert load.outcome().cause == "busy, with 1 new upload waiting, the oldest for 20 s"
    load.publish(0, 0.0)
    assert load.outcome() == PASSED


def test_only_a_lasting_delay_of_the_event_loop_counts(tmp_path):
    load = LoadCheck(tmp_path / "load", 1)
    causes = []
    for delay_seconds in (9.0, 0.8, 2.0, 0.0):
        load.publish(0, delay_seconds)
        causes.append(load.outcome().cause)
    assert causes == ["", "", "busy, with each request waiting 0.8 s for the CPU", ""]
