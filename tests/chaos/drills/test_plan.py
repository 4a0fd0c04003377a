"""Tests the choice of regions, and the check that a cluster can bear a fault."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from chaos.drills.diagnosis import find_diagnosis, is_repaired
from chaos.drills.plan import Step, check_step, leader_warnings, make_plan, require_healthy, select_regions
from chaos.drills.spec import Action, ClusterNotReady, Fault, InvalidDrill, find_drill, load_drill
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.operations.regions.api import RegionList
from node.features.placement.copies.api import BlobSafety, MemberBlobs
from node.schemas.status import CheckResult


def cluster(*voters: str, learners: tuple[str, ...] = ()) -> ClusterStatus:
    """Return a healthy cluster with one member for each region name. The first one is the leader."""
    rows = [MemberRow(f"m{n}", name, "voter" if n else "leader", True, True) for n, name in enumerate(voters)]
    rows += [MemberRow(name, name, "learner", False, True) for name in learners]
    survives = {row.region: 2 * sum(each != row.region for each in voters) > len(voters) for row in rows}
    return ClusterStatus("id", 6, "m0", True, 1, survives, tuple(rows))


def check(action: Action, region: str, status: ClusterStatus, single_copy_blobs: int = 0) -> list[str]:
    members = (MemberBlobs("m", region, True, False, single_copy_blobs, 1, None),)
    blobs = BlobSafety(single_copy_blobs, 1, None, 0, 0, members, (), False, default_copies=2)
    return check_step(Step(Fault(action=action, region=region), (region,), f"{action} {region}"), status, blobs)


def test_selectors_follow_the_leader_and_prefer_voters() -> None:
    status = cluster("us", "eu", "sa", learners=("ap",))
    assert select_regions("leader", status) == [("us",)]
    assert select_regions("follower", status) == [("eu",)]
    assert select_regions("follower", status, probed=("us", "sa")) == [("sa",)]
    assert select_regions("ap", status) == [("ap",)]
    assert select_regions("each", status) == [("eu",), ("sa",), ("ap",), ("us",)]
    assert select_regions("majority", status) == [("us", "eu")]
    assert select_regions("majority", cluster("us", "us", "eu")) == [("us",)]
    with pytest.raises(InvalidDrill, match="unknown region 'af'"):
        select_regions("af", status)


def test_fault_that_would_cost_the_quorum_or_the_last_region_is_refused() -> None:
    with pytest.raises(ClusterNotReady, match="cannot kill us: the other regions would have no quorum"):
        check("kill", "us", cluster("us", "us", "eu"))
    assert check("refuse-clients", "us", cluster("us", "us", "eu")) == []
    assert check("kill", "eu", cluster("us", "us", "eu")) == []
    with pytest.raises(ClusterNotReady, match="no other region"):
        check("refuse-clients", "us", cluster("us"))


def test_blobs_with_one_copy_prevent_a_wipe_and_cause_a_warning_for_a_kill() -> None:
    status = cluster("us", "eu", "ap")
    with pytest.raises(ClusterNotReady, match="the only copy of 2 blobs"):
        check("wipe", "eu", status, 2)
    (warning,) = check("kill", "eu", status, 2)
    assert warning == "blobs that only eu can supply, and that cannot be pulled during the fault: 2"


def test_drill_about_the_leader_warns_of_a_region_that_does_not_lead() -> None:
    def warnings(name: str, region: str) -> list[str]:
        drill = load_drill(find_drill(name))
        return leader_warnings(drill, [Step(drill.faults[0], (region,), "")], cluster("us", "eu", "ap"))

    (warning,) = warnings("leader-loss", "eu")
    assert warning.startswith("the leader is in us and not in eu")
    assert warnings("leader-loss", "us") == warnings("region-loss", "eu") == []


def with_check(status: ClusterStatus, region: str, result: CheckResult) -> ClusterStatus:
    rows = [replace(row, checks=(result,)) if row.region == region else row for row in status.members]
    return replace(status, members=tuple(rows))


@pytest.mark.parametrize("kind", ["live", "local"])
async def test_clock_jump_is_refused_outside_the_lab(kind: str) -> None:
    with pytest.raises(InvalidDrill, match="runs only in the lab"):
        await make_plan(load_drill(find_drill("clock-jump")), Mock(kind=kind), "canary")


def test_drill_does_not_start_while_a_check_fails() -> None:
    status = cluster("us", "eu", "ap")
    require_healthy(with_check(status, "eu", CheckResult("disk", "warning", "low")), RegionList(()))
    with pytest.raises(ClusterNotReady, match=r"m1 fails its disk check \(full\)"):
        require_healthy(with_check(status, "eu", CheckResult("disk", "degraded", "full")), RegionList(()))


def test_only_the_right_check_of_the_right_region_is_a_diagnosis() -> None:
    status = with_check(cluster("us", "eu", "ap"), "eu", CheckResult("store", "failed", "timed out"))
    assert find_diagnosis(Fault(action="store-outage"), ["eu"], status) == "the store check of m1: timed out"
    assert not find_diagnosis(Fault(action="store-outage"), ["us"], status)
    assert not find_diagnosis(Fault(action="disk-full"), ["eu"], status)
    assert not find_diagnosis(Fault(action="silence"), ["eu"], status)


def test_hung_process_is_not_repaired_while_it_fails_its_check_or_its_member_is_down() -> None:
    hang = Fault(action="hang", process="replicator")
    healthy = cluster("us", "eu", "ap")
    assert is_repaired(hang, ["eu"], healthy)
    assert not is_repaired(hang, ["eu"], with_check(healthy, "eu", CheckResult("replicator", "failed", "silent")))
    down = replace(healthy, members=tuple(replace(row, up=False) for row in healthy.members))
    assert not is_repaired(hang, ["eu"], down)
