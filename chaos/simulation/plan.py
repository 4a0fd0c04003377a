"""The parameters of a run, all derived from its seed before the run starts.

Each seed enables only some kinds of fault, so that one kind does not mask another.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import Random

from consensus.model.members import JoinRole
from consensus.raft.core import RaftTiming

RAFT = "raft"
ETCD = "etcd"  # This is also the name of etcd in the simulated network.
ENGINES = (RAFT, ETCD)

FAULTS = (
    "kill",
    "power_loss",
    "power_loss_at_sync",
    "kill_at_sync",
    "mass_power_loss",
    "isolate",
    "block_inbound",
    "block_outbound",
    "partition",
    "cut_link",
    "pause",
    "slow_link",
    "slow_disk",
    "full_disk",
    "sync_error",
    "transfer_leader",
    "transfer_and_block",
    "minority_leader",
    "unreplicated_writes",
    "crash_loop",
    "power_loss_at_overwrite",
)
SCENARIOS = (
    "figure_eight",
    "two_leaders",
    "stale_round",
    "elections",
    "crash_loop",
    "double_torn_write",
    "interrupted_truncation",
    "full_disk",
)
LEASE_FAULTS = (
    "drain",
    "slow_apply",
    "drop_lease_messages",
    "delay_lease_messages",
    "stall_gateway",
    "remove_from_roster",
    "suspend",
    "stall_leadership",
)
ETCD_FAULTS = ("cut_from_etcd", "cut_from_peers", "stall_watch", "freeze_etcd", "take_over", "install_snapshot")
_RAFT_DISK_FAULTS = {  # These do not apply to etcd, because a node then has no log on its disk.
    "power_loss_at_sync",
    "kill_at_sync",
    "slow_disk",
    "full_disk",
    "sync_error",
    "crash_loop",
    "power_loss_at_overwrite",
}
LEASE_SCENARIOS = (
    "paused_leader",
    "partitioned_leader",
    "deposed_leader",
    "slow_holder",
    "slow_node",
    "slow_during_leader_change",
    "late_lease",
    "lagging_requester",
    "late_grant",
    "restarted_holder",
    "removed_holder",
    "partitioned_restart",
    "lost_lease_requests",
    "hot_tag",
    "stalling_node",
    "suspended_machine",
    "grant_to_earlier_process",
    "slow_restart",
    "stalled_leadership",
    "snapshots",
)
_MEMBERSHIP_SCENARIOS = ("failover_after_membership_change", "failover_in_migration")
FAILOVER_SCENARIOS = (  # These lease scenarios run only on Raft.
    "failed_leader",
    "silent_voters",
    "silent_candidate",
    "late_vote_request",
    "restarted_witness",
    "leader_as_witness",
    "witness_without_report",
    *_MEMBERSHIP_SCENARIOS,
)
# These lease scenarios run on three members with the round trips of `_WAN_ROUND_TRIPS`.
WAN_SCENARIOS = ("distant_follower", "distant_leader", "one_way_cut", "chosen_leader", "election_with_distant_voter")
_WAN_ROUND_TRIPS = {
    ("a", "b"): 0.08,
    ("a", "c"): 0.15,
    ("b", "c"): 0.22,
    ("a", ETCD): 0.01,
    ("b", ETCD): 0.08,
    ("c", ETCD): 0.15,
}
# These scenarios measure latency, so they run without message loss.
_LOSSLESS_SCENARIOS = {"hot_tag", "slow_node", "stalling_node"}
_HIGH_LOAD_SCENARIOS = {
    "double_torn_write",
    "interrupted_truncation",
    "full_disk",
}  # These need several entries in flight.
_ELECTION_MESSAGES = ("pre_vote", "pre_vote_granted", "request_vote", "response_vote")
_TIMINGS = (
    RaftTiming(0.15, 1.0, 2.0),
    RaftTiming(0.3, 1.5, 3.0),
    RaftTiming(0.3, 1.0, 2.0),
    RaftTiming(0.5, 2.0, 4.0),
    RaftTiming(0.1, 0.4, 0.8),
)


@dataclass(frozen=True, slots=True)
class MessageFaults:
    """The faults that an unreliable network applies to one message type. `max_delay` is in seconds."""

    loss_probability: float
    duplicate_probability: float
    max_delay: float


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The parameters of one run.

    Times are in simulated seconds, rates are per second, and probabilities are between 0 and 1.
    """

    seed: int
    names: Sequence[str]
    timing: RaftTiming
    idle_intervals: tuple[float, ...]  # For each member, the time between steps when it has no input.
    faults: tuple[str, ...]
    scenario: str | None  # If set, this scenario is repeated instead of injecting random faults.
    mean_fault_interval: float  # The mean time between two faults.
    unreliable_network: bool  # Whether the network duplicates, reorders and replays messages.
    duplicate_probability: float  # Applies only to an unreliable network.
    message_faults: dict[str, MessageFaults]  # By message type. Applies only to an unreliable network.
    delay: float
    jitter: float
    loss_probability: float  # Per message. A loss also closes the connection, unless the network is unreliable.
    torn_write_probability: float  # The probability that some unsynced data survives a power loss.
    sector_bytes: int  # The unit of data that a disk keeps or loses atomically.
    real_state: bool
    proposal_rate: float
    read_rate: float
    compaction_interval: float
    segment_bytes: int
    cache_bytes: int  # The size of the Raft storage's entry cache.
    batch_entries: int  # The maximum number of entries in one message.
    clock_rates: tuple[float, ...]  # For each member, the speed of its lease clock relative to simulated time.
    active_seconds: float = 35.0
    leases: bool = False  # Whether clients use a registry and read through leases.
    lease_faults: tuple[str, ...] = ()  # The enabled faults that are specific to leases.
    lease_scenario: str | None = None  # If set, this lease scenario is repeated instead of injecting random faults.
    lease_loss_probability: float = 0.0  # The probability that a lease message is lost.
    changes_members: bool = False  # Whether an operator changes the membership and wipes disks.
    roles: tuple[JoinRole, ...] = ()  # For each node, the role that it asks for when it joins.
    has_limited_roles: bool = False  # Whether the operator also makes members edges, and the last one a witness.
    mean_change_interval: float = 1.0  # The mean time between two actions of the operator.
    engine: str = RAFT
    etcd_commit_seconds: float = 0.0  # The time that etcd needs to order a request.
    migration_seconds: float = 0.0  # If set, a run on etcd starts on Raft, and migrates after this time.
    delays: Mapping[tuple[str, str], float] = field(default_factory=dict)  # Replaces `delay` for (sender, receiver).
    adapts_timing: bool = False  # Whether each member derives its timeouts from its round trips, as in production.

    @property
    def endpoints(self) -> Sequence[str]:
        """The names in the simulated network."""
        return (*self.names, ETCD) if self.engine == ETCD else self.names


def draw(
    seed: int,
    members: int | None = None,
    *,
    leases: bool | None = None,
    membership: bool | None = None,
    engine: str | None = None,
    scenario: str | None = None,
) -> SimulationPlan:
    """Return the plan for a seed.

    By default, the seed selects 3 or 5 members, and every fourth seed uses leases. Unless `leases` is given, the
    membership changes in every odd seed and in every eighth seed. Half of the seeds with leases and fixed members run
    on etcd. The engine "etcd", or a lease `scenario`, implies leases and fixed members. A failover scenario implies
    leases and Raft. Half of the seeds with both leases and membership changes run one. A quarter of those with leases
    and fixed members run a WAN scenario, unless five members are requested.
    """
    if scenario in FAILOVER_SCENARIOS:
        plan = _with_leases(_draw(seed, members), members, scenario)
        changes_members = membership or scenario in _MEMBERSHIP_SCENARIOS
        return _with_failover(_with_membership(plan, members) if changes_members else plan, scenario)

    if engine == ETCD or scenario:
        leases = True
        membership = False
    plan = _draw(seed, members)
    if leases or (leases is None and seed % 4 == 0):
        plan = _with_leases(plan, members, scenario)
    if membership is None and leases is None:
        membership = seed % 2 == 1 or seed % 8 == 0
    if membership:
        plan = _with_membership(plan, members)
        rng = Random(f"failover/{seed}")
        return _with_failover(plan, rng.choice(FAILOVER_SCENARIOS)) if plan.leases and rng.random() < 0.5 else plan
    if plan.leases and (engine or Random(f"engine/{seed}").choice(ENGINES)) == ETCD:
        plan = _with_etcd(plan)

    rng = Random(f"wan/{seed}")
    if plan.leases and scenario is None and members in {None, 3} and rng.random() < 0.25:
        scenario = rng.choice(WAN_SCENARIOS)
    return _with_wan(plan, scenario) if scenario in WAN_SCENARIOS else plan


def _draw(seed: int, members: int | None) -> SimulationPlan:
    rng = Random(f"plan/{seed}")
    if members is None:
        count = rng.choice((3, 3, 5))
    else:
        count = members
        rng.random()  # Removing this draw would change the plan of every seed.

    faults = tuple(fault for fault in FAULTS if rng.random() < 0.45) or ("power_loss", "isolate")
    scenario = rng.choice(SCENARIOS) if rng.random() < 0.35 else None
    if scenario in {"two_leaders", "elections"}:  # With three members, a single vote decides an election.
        count = members or 5

    unreliable_network = (rng.random() < 0.3 and scenario is None) or scenario == "elections"
    delay = rng.choice((0.0005, 0.005, 0.03, 0.08))
    jitter = delay * rng.choice((0.1, 1.0, 3.0))
    timing = rng.choice([candidate for candidate in _TIMINGS if candidate.election_min >= 5 * (delay + jitter)])
    return SimulationPlan(
        seed=seed,
        names="abcde"[:count],
        timing=timing,
        idle_intervals=_draw_idle_intervals(rng, count, timing, delay + jitter),
        faults=faults,
        scenario=scenario,
        mean_fault_interval=max(timing.election_max / 2, rng.choice((0.6, 1.2, 2.5))),
        unreliable_network=unreliable_network,
        duplicate_probability=rng.choice((0.04, 0.3)),
        message_faults=_draw_message_faults(rng, scenario) if unreliable_network else {},
        delay=delay,
        jitter=jitter,
        loss_probability=rng.choice((0.0, 0.002, 0.02)),
        torn_write_probability=1.0
        if scenario in {"double_torn_write", "interrupted_truncation"}
        else rng.choice((0.0, 0.5, 1.0)),
        sector_bytes=rng.choice((64, 512)),
        real_state=rng.random() < 0.1,
        proposal_rate=rng.choice((0.5, 2.0, 4.0)) * (4 if scenario in _HIGH_LOAD_SCENARIOS else 1),
        read_rate=rng.choice((0.2, 0.6, 2.0)),
        compaction_interval=rng.choice((2.0, 6.0, 30.0)),
        segment_bytes=rng.choice((300, 1000, 4096)),
        batch_entries=1 if scenario in {"figure_eight", "double_torn_write"} else rng.choice((1, 2, 4096, 4096)),
        cache_bytes=rng.choice((600, 10_000, 1_000_000, 1_000_000)),
        clock_rates=(1.0,) * count,
    )


def _draw_idle_intervals(rng: Random, count: int, timing: RaftTiming, max_latency: float) -> tuple[float, ...]:
    """Draw the idle interval of each member. `max_latency` is the longest one-way message delay, in seconds.

    The interval is capped so that a leader, which only runs once per interval, does not step down between two rounds of
    replies from its followers.
    """
    max_interval = 0.8 * (timing.election_min - 2 * max_latency)
    return tuple(min(rng.choice((0.08, 0.15, 0.3)), max_interval) for _ in range(count))


def _with_leases(plan: SimulationPlan, members: int | None, scenario: str | None) -> SimulationPlan:
    """Return the plan adapted for a registry workload with leases. Most such plans run a lease scenario."""
    rng = Random(f"leases/{plan.seed}")
    lease_scenario = rng.choice(LEASE_SCENARIOS) if rng.random() < 0.6 else None
    lease_scenario = scenario or lease_scenario
    count = members or len(plan.names)
    # In this scenario, an error of 1% of the lease duration is only detectable if messages are fast.
    needs_precision = lease_scenario == "lost_lease_requests"
    plan = replace(
        plan,
        names="abcde"[:count],
        idle_intervals=_draw_idle_intervals(rng, count, plan.timing, plan.delay + plan.jitter),
        clock_rates=tuple(rng.choice((0.99, 1.01) if needs_precision else (0.99, 1.0, 1.01)) for _ in range(count)),
        delay=min(plan.delay, 0.005) if needs_precision else plan.delay,
        jitter=min(plan.jitter, 0.005) if needs_precision else plan.jitter,
        leases=True,
        real_state=True,
        scenario=None,
        lease_scenario=lease_scenario,
        lease_faults=tuple(fault for fault in LEASE_FAULTS if rng.random() < 0.5),
        lease_loss_probability=rng.choice((0.0, 0.02, 0.2)),
        proposal_rate=rng.choice((1.0, 3.0)),
        read_rate=rng.choice((2.0, 4.0)),
        compaction_interval=rng.choice((2.0, 6.0)),
        active_seconds=25.0,
    )
    if lease_scenario in _LOSSLESS_SCENARIOS:
        return replace(plan, unreliable_network=False, loss_probability=0.0, lease_loss_probability=0.0)
    return plan


def _with_etcd(plan: SimulationPlan) -> SimulationPlan:
    """Return the plan adapted for the etcd engine. Each node has its own distance from etcd."""
    rng = Random(f"etcd/{plan.seed}")
    distances = {name: plan.delay * rng.uniform(0.1, 1.0) for name in plan.names}
    migrates = Random(f"migration/{plan.seed}").random() < 0.25 and plan.lease_scenario not in _LOSSLESS_SCENARIOS
    faults = [fault for fault in plan.faults if fault not in _RAFT_DISK_FAULTS]
    return replace(
        plan,
        engine=ETCD,
        migration_seconds=rng.uniform(5.0, 20.0) if migrates else 0.0,
        # Scenarios and the recovery phase take their timeouts from this, so it must allow for those of etcd.
        timing=max(plan.timing, RaftTiming(), key=lambda timing: timing.election_max),
        faults=(*faults, *(fault for fault in ETCD_FAULTS if rng.random() < 0.6)) or ("take_over",),
        unreliable_network=False,
        delays={pair: delay for name, delay in distances.items() for pair in ((name, ETCD), (ETCD, name))},
    )


def _with_membership(plan: SimulationPlan, members: int | None) -> SimulationPlan:
    """Return the plan adapted for membership changes. Faults are rarer, because a change needs a working leader."""
    rng = Random(f"membership/{plan.seed}")
    count = members or rng.choice((3, 4, 4, 5))
    roles: tuple[JoinRole, ...] = ("auto", "auto", "voter", "learner")
    plan = replace(
        plan,
        names="abcde"[:count],
        idle_intervals=(max(plan.idle_intervals),) * count,
        clock_rates=tuple(rng.choice(plan.clock_rates) for _ in range(count)),
        scenario=None,
        lease_scenario=None,
        mean_fault_interval=plan.mean_fault_interval * rng.choice((1, 2, 4)),
        proposal_rate=min(plan.proposal_rate, 2.0),
        segment_bytes=plan.segment_bytes + 1000,  # A membership entry is about this large.
        active_seconds=15.0,
        changes_members=True,
        roles=tuple(rng.choice(roles) for _ in range(count)),
        mean_change_interval=rng.choice((0.2, 0.4, 0.8)),
    )
    return _with_limited_roles(plan)


def _with_limited_roles(plan: SimulationPlan) -> SimulationPlan:
    """In a third of the seeds, let the last node join as a witness, and sometimes the one before it as an edge."""
    rng = Random(f"roles/{plan.seed}")
    if rng.random() > 1 / 3:
        return plan
    *others, second_last, _ = plan.roles
    if rng.random() < 0.5:
        second_last = "edge"
    return replace(plan, roles=(*others, second_last, "witness"), has_limited_roles=True)


def _with_failover(plan: SimulationPlan, scenario: str) -> SimulationPlan:
    """Return the plan adapted for a failover scenario.

    Membership changes are rare, because an election soon after one does not shorten the wait for old leases.
    """
    rng = Random(f"failover clocks/{plan.seed}")
    if scenario == "failed_leader":  # An error of 2% of the wait is only detectable if messages are fast.
        plan = replace(plan, delay=min(plan.delay, 0.005), jitter=min(plan.jitter, 0.005))
    return replace(
        plan,
        lease_scenario=scenario,
        clock_rates=tuple(rng.choice((0.99, 1.01)) for _ in plan.names),
        active_seconds=25.0,
        mean_change_interval=rng.choice((3.0, 8.0)),
    )


def _with_wan(plan: SimulationPlan, scenario: str) -> SimulationPlan:
    """Return the plan adapted for a WAN scenario, which measures time and therefore runs without message loss."""
    delays = {}
    for (one, other), seconds in _WAN_ROUND_TRIPS.items():
        delays[one, other] = delays[other, one] = seconds / 2
    return replace(
        plan,
        names="abc",
        lease_scenario=scenario,
        active_seconds=50.0,
        timing=RaftTiming.for_round_trip(max(_WAN_ROUND_TRIPS.values())),
        adapts_timing=True,
        idle_intervals=(0.08,) * 3,
        delay=0.04,
        delays=delays,
        jitter=Random(f"wan jitter/{plan.seed}").choice((0.001, 0.01)),
        unreliable_network=False,
        loss_probability=0.0,
        lease_loss_probability=0.0,
        migration_seconds=0.0,
        batch_entries=4096,
    )


def _draw_message_faults(rng: Random, scenario: str | None) -> dict[str, MessageFaults]:
    if scenario == "elections":
        return {kind: MessageFaults(0.5, 0.5, rng.choice((0.5, 4.0))) for kind in ("request_vote", "response_vote")}
    probabilities = (0.0, 0.3, 0.7)
    return {
        kind: MessageFaults(rng.choice(probabilities), rng.choice(probabilities), rng.choice((0.0, 0.5, 4.0)))
        for kind in _ELECTION_MESSAGES
        if rng.random() < 0.5
    }
