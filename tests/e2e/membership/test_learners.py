"""Three real voters and nine real learners."""

from __future__ import annotations

import re
from collections import Counter
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from tests.support.membership.checks import push_tag, read_tag, wait_for_voters
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

VOTERS = ("eu", "us", "ap")
LEARNERS = tuple(f"edge{number}" for number in range(9))


def reads_by_mode(node: NodeProcess) -> Counter[str]:
    samples = re.findall(r'^meridian_reads_total\{mode="(\w+)"\} (\S+)$', node.admin("/metrics").text, re.MULTILINE)
    return Counter({mode: int(float(value)) for mode, value in samples})


def reads_since(before: Counter[str], node: NodeProcess, minimum: int) -> Counter[str] | None:
    """Return the further reads that a node's metrics show, once there are `minimum` of them."""
    reads = reads_by_mode(node) - before
    return reads if reads.total() >= minimum else None


@pytest.mark.slow
@pytest.mark.exclusive  # Twelve members need more than one core even while they are idle.
@pytest.mark.timeout(500)
def test_learners_serve_linearizable_local_reads_and_writes_do_not_need_them(tmp_path: Path) -> None:
    with running_cluster(tmp_path, *VOTERS, gateways=1, relayed=()) as cluster:
        for name in LEARNERS:  # One at a time, because each opens several TLS connections to every other member.
            cluster.add(name, "learner").start()
            cluster[name].wait_for("node_serving")
        assert len(wait_for_voters(cluster, *VOTERS).members) == len(VOTERS) + len(LEARNERS)
        values, read_locally = count(), set[str]()

        def write_at_every_member_and_read_at_every_learner() -> bool:
            before = {name: reads_by_mode(cluster[name]) for name in LEARNERS}
            for writer in cluster.nodes.values():
                content = b"%d" % next(values)
                push_tag(writer, "v1", content)
                assert {read_tag(cluster[name], "v1") for name in LEARNERS} == {content}
            for name in LEARNERS:
                if eventually(partial(reads_since, before[name], cluster[name], len(cluster.nodes))).keys() == {
                    "lease"
                }:
                    read_locally.add(name)
            return read_locally == set(LEARNERS)

        # On a busy machine a lease can lapse, so each learner needs only one round in which all its reads were local.
        eventually(write_at_every_member_and_read_at_every_learner, seconds=240)

        cluster.kill(LEARNERS)
        for name in VOTERS:
            push_tag(cluster[name], "v1", name.encode())
            assert {read_tag(cluster[each], "v1") for each in VOTERS} == {name.encode()}
        cluster.kill([VOTERS[0]])  # Two of the twelve members are a quorum.
        push_tag(cluster[VOTERS[1]], "v2")
