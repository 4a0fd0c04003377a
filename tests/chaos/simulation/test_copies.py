"""Tests the simulation of copies: the invariants hold, and each check detects a mutation."""

import pytest
from click.testing import CliRunner

from chaos.simulation import copies
from chaos.simulation.command import simulate_command
from chaos.simulation.mutations.copies import COPY_GUARDS
from chaos.simulation.mutations.patches import patched
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from replication.placement.planner import ClusterMember, Layout, plan_copies

pytestmark = pytest.mark.e2e

DETECTED_BY = {
    "a push with one copy has a warning": copies.SURVIVES,
    "a remaining copy is verified": copies.PULLABLE,
    "a denied region is no target": copies.NEVER_DENIED,
    "a denied copy is dropped": copies.DENIED_GO,
    "copies go to distinct regions": copies.CONVERGES,
    "members that share a store are one copy": copies.CONVERGES,
    "a drained region is not the only source": copies.CONVERGES,
    "the kept copies are in distinct regions": copies.STABLE,
}


def test_invariants_hold() -> None:
    result = CliRunner().invoke(simulate_command, ["--copies", "--seeds", "100"])
    assert (result.exit_code, result.output) == (0, "100 seeds from 1 on without an invariant violation\n")


@pytest.mark.parametrize("guard", COPY_GUARDS)
def test_disabled_guard_is_detected(guard: str) -> None:
    with patched([COPY_GUARDS[guard]]):
        failure = copies.first_failure(range(1, 101))
    assert failure
    assert failure.violation.invariant == DETECTED_BY[guard]


def test_copy_outside_the_drained_regions_is_kept_during_an_outage() -> None:
    members = tuple(ClusterMember(name, name, name, reachable=name != "us") for name in ("ap", "eu", "us"))
    layout = Layout(members, drained=frozenset({"ap", "eu"}))
    assert plan_copies(layout, {"ap", "eu", "us"}, ["team/app"]).kept[0] == "us"


def test_denied_member_that_shares_a_store_is_no_source_during_a_drain() -> None:
    stores = {"ap": "ap", "eu": "shared", "sa": "shared", "us": "us"}
    members = tuple(ClusterMember(region, region, store) for region, store in stores.items())
    policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("**",), denied_regions=("sa",)),))
    layout = Layout(members, policy=policy, drained=frozenset({"ap", "eu"}))
    assert [target.name for target in plan_copies(layout, {"ap", "shared"}, ["team/app"]).targets] == ["us"]
