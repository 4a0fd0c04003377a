"""Kills and partitions the members of a three-region cluster under load. `make soak` runs many more rounds."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from chaos.crash.cluster import OutagePlan, run_outage_test
from chaos.disk.control import fuse_unavailable_reason
from tests.support.consensus.etcd import running_etcd
from tests.support.seeds import SEED

pytestmark = pytest.mark.timeout(300)
needs_fuse = pytest.mark.skipif(bool(fuse_unavailable_reason()), reason=f"FUSE: {fuse_unavailable_reason()}")

# Every round waits for more than ten writes, so that it has data to lose even on a slow machine.
make_plan = partial(OutagePlan, min_writes=11, max_delay_seconds=0.3, pause_seconds=0.2)


@pytest.mark.parametrize(
    "plan",
    [
        pytest.param(make_plan(2, ("leader",), seed=SEED + 1, clients=1), id="leader"),
        pytest.param(make_plan(2, ("all",), seed=SEED + 2), id="all"),
        pytest.param(make_plan(2, ("power",), seed=SEED + 3, lossy=True), id="power", marks=needs_fuse),
        # The load is heavy and the partition is long, so that some client gets a stale read from the isolated region.
        pytest.param(
            make_plan(1, ("cut-leader",), seed=SEED + 2, clients=4, pause_seconds=0.05, outage_seconds=9.0),
            id="partition",
        ),
    ],
)
async def test_acknowledged_writes_survive_outage_in_every_region(tmp_path: Path, plan: OutagePlan) -> None:
    report = await run_outage_test(plan, tmp_path / "regions", print)
    assert report.violations == ()
    assert report.rounds == plan.rounds
    assert report.acknowledged > 10 * plan.rounds
    if plan.kinds in {("leader",), ("cut-leader",)}:
        assert len(report.elections) == plan.rounds


@pytest.mark.parametrize("kind", ["follower", "all", pytest.param("power", marks=needs_fuse)])
async def test_acknowledged_writes_survive_crashes_on_etcd(tmp_path: Path, kind: str) -> None:
    with running_etcd(tmp_path) as etcd:
        plan = make_plan(2, (kind,), seed=SEED + 4, lossy=kind == "power", etcd_endpoints=tuple(etcd.endpoints))
        report = await run_outage_test(plan, tmp_path / "regions", print)
    assert report.violations == ()
    assert report.rounds == plan.rounds
    assert report.acknowledged > 10 * plan.rounds
