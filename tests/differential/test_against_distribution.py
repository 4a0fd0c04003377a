"""Meridian accepts every generated request that CNCF Distribution accepts, unless the documentation gives a reason.

With the fixed seed, each mutation is tried in one place. With MERIDIAN_SEED, it is tried everywhere, and many more
pairs of mutations are tried, which takes a few minutes. MERIDIAN_DISTRIBUTION names a binary to use instead of Debian's
`docker-registry` (version 2.8), such as the `registry` of version 3.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from bench.harness import servers
from tests.clients.bouncing import three_regions_behind_proxy
from tests.differential.cases import Comparison, Difference, paired_cases, sampled_cases, single_cases
from tests.differential.documented import RULES, documented_entries
from tests.support.nodes import running_node
from tests.support.seeds import SEED

OTHER_BINARY = os.environ.get("MERIDIAN_DISTRIBUTION")
DISTRIBUTION = replace(
    servers.DISTRIBUTION_3,
    program=OTHER_BINARY or servers.DOCKER_REGISTRY.program,
    config=servers.DISTRIBUTION + "validation: {manifests: {urls: {allow: ['.*']}}}\n",
)


@pytest.fixture
def distribution(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The host:port of an empty distribution registry."""
    if not DISTRIBUTION.installed:
        pytest.skip(f"{DISTRIBUTION.program} is not installed")
    with servers.start(DISTRIBUTION, tmp_path_factory.mktemp("distribution")) as server:
        yield server.address


def assert_documented(differences: Sequence[Difference]) -> None:
    undocumented = [str(each) for each in differences if not any(rule.allows(each) for rule in RULES)]
    assert not undocumented, "\n".join(["accept these requests, or document the reason:", *undocumented])


def test_page_and_rules_have_the_same_entries() -> None:
    assert documented_entries() == {rule.entry for rule in RULES}


@pytest.mark.timeout(300)
@pytest.mark.slow
def test_one_node_differs_exactly_as_documented(distribution: str, tmp_path: Path) -> None:
    rng = Random(SEED)
    cases = [*single_cases(), *paired_cases(rng, 2000)] if SEED else [*sampled_cases(rng), *paired_cases(rng, 150)]
    with running_node(tmp_path) as node:
        comparison = Comparison(distribution, node.address)
        differences = comparison.run(cases)
        expected = [] if OTHER_BINARY else [rule for rule in RULES if not rule.needs_version_3]
        unused = [rule for rule in expected if not any(map(rule.allows, differences))]
        # The sample may have missed a difference, so try the mutations of those rules everywhere.
        differences += comparison.run(case for case in single_cases() if any(rule.applies_to(case) for rule in unused))
    assert_documented(differences)
    assert not [rule for rule in unused if not any(map(rule.allows, differences))], "these no longer occur"


@pytest.mark.slow
def test_three_regions_behind_a_proxy_differ_only_as_documented(distribution: str, tmp_path: Path) -> None:
    rng = Random(SEED)
    cases = [case for case in sampled_cases(rng) if not any(mutation.is_raw for _, mutation in case.mutations)]
    flows = [case for case in cases if not case.mutations and not case.flow.name.startswith(("repository ", "tag "))]
    with three_regions_behind_proxy(tmp_path) as proxy:
        differences = Comparison(distribution, proxy.address).run(cases if SEED else [*flows, *rng.sample(cases, 60)])
    assert_documented(differences)
