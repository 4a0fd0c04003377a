"""Hypothesis strategies for replication policies. They use few regions and repositories, so that rules overlap."""

import msgspec
from hypothesis import strategies as st

from chaos.harness.policy import split_policy
from consensus.model.policy import (
    MAX_PUSH_SECONDS,
    MIN_BYTES_PER_SECOND,
    BandwidthLimit,
    DurabilityRule,
    ReplicationPolicy,
    ReplicationRule,
    ResidencyRule,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources

REGIONS = ("ap", "eu", "sa", "us")
REPOSITORIES = ("hr/app", "hr/payroll", "team/app", "tools")
PATTERNS = st.sampled_from(["**", "*", "hr/*", "*/app", "team/???", "tools", "h*/p*l"])
TAGS = st.sampled_from(["*", "v*", "latest"])
TYPES = st.sampled_from(["application/vnd.oci.image.*", "application/vnd.cncf.helm.config.v1+json"])


def write_policy(policy: ReplicationPolicy) -> WriteResources:
    """Return a command that puts the resources of a policy. It deletes no other resource."""
    documents = split_policy(policy)
    return WriteResources(
        tuple(ResourceWrite(each["kind"], each["name"], msgspec.json.encode(each["spec"])) for each in documents)
    )


def small_tuple(values: st.SearchStrategy[str], min_size: int = 0) -> st.SearchStrategy[tuple[str, ...]]:
    return st.lists(values, min_size=min_size, max_size=4, unique=True).map(tuple)


HOURS = st.integers(0, 24)
LIMITS = st.builds(
    BandwidthLimit,
    bytes_per_second=st.integers(MIN_BYTES_PER_SECOND, 1 << 40),
    sources=small_tuple(st.sampled_from(REGIONS)),
    targets=small_tuple(st.sampled_from(REGIONS)),
    hours=st.none() | st.tuples(HOURS, HOURS),
    classes=small_tuple(st.sampled_from(["demand", "policy", "repair"])),
)

DURABILITY_RULES = st.builds(
    DurabilityRule,
    repositories=small_tuple(PATTERNS, min_size=1),
    copies=st.integers(2, 4),
    wait_on_push=st.just(True),
    deadline_seconds=st.integers(1, MAX_PUSH_SECONDS),
)


@st.composite
def rules(draw: st.DrawFn, name: str, regions: tuple[str, ...]) -> ReplicationRule:
    chosen = draw(small_tuple(st.sampled_from(regions), min_size=1))
    deadline_seconds = draw(st.none() | st.integers(1, 100))
    return ReplicationRule(
        name=name,
        repositories=draw(small_tuple(PATTERNS, min_size=1)),
        regions=chosen,
        tags=draw(small_tuple(TAGS)),
        types=draw(small_tuple(TYPES)),
        min_regions=draw(st.none() | st.integers(1, len(chosen))),
        priority=draw(st.integers(-2, 2)),
        deadline_seconds=deadline_seconds,
        slo=draw(st.none() | st.sampled_from([0.5, 0.99])) if deadline_seconds else None,
    )


@st.composite
def policies(draw: st.DrawFn) -> ReplicationPolicy:
    names = [f"rule-{number}" for number in range(draw(st.integers(0, 4)))]
    patterns = small_tuple(PATTERNS, min_size=1)
    listed = small_tuple(st.sampled_from(REGIONS), min_size=1)
    residency_rules = st.one_of(
        st.builds(ResidencyRule, repositories=patterns, denied_regions=listed),
        st.builds(ResidencyRule, repositories=patterns, allowed_regions=listed),
    )
    return ReplicationPolicy(
        rules=tuple(draw(rules(name, REGIONS)) for name in names),
        residency=tuple(draw(st.lists(residency_rules, max_size=2))),
        prefetch=draw(st.just(()) | PATTERNS.map(prefetch_rules)),
        limits=tuple(draw(st.lists(LIMITS, max_size=2))),
        durability=tuple(draw(st.lists(DURABILITY_RULES, max_size=2))),
    )


def prefetch_rules(*repositories: str) -> tuple[ReplicationRule]:
    """Return the `prefetch` field of a policy with one rule, named images."""
    return (ReplicationRule(name="images", mode="prefetch", repositories=repositories),)
