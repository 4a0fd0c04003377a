"""`meridian cluster recover` makes a new cluster from a real survivor, and locks the old members out."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from tests.support.cli import MERIDIAN, clean_environment, fails, meridian, succeeds
from tests.support.membership.checks import membership_of, push_tag, put_tag, read_tag, readiness, wait_for_voters
from tests.support.nodes import running_cluster, wait_until_ready
from tests.support.oci_client import push_image
from tests.support.runbooks import runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(300)


def answer(node: NodeProcess, arguments: list[str], text: str) -> subprocess.CompletedProcess[str]:
    """Run a command, and type `text` at its prompt."""
    return subprocess.run(
        [*MERIDIAN, *arguments],
        cwd=node.directory,
        env=clean_environment({}),
        input=f"{text}\n",
        capture_output=True,
        text=True,
        check=False,
        start_new_session=True,
    )


def test_survivor_becomes_a_new_cluster_that_locks_the_old_members_out_and_grows(tmp_path: Path) -> None:
    with (
        running_cluster(tmp_path, "eu-1", "us-1", "ap-1", gateways=1, relayed=()) as cluster,
        runbook("recover-a-cluster.md", "Recover from quorum loss") as book,
    ):
        eu, us, ap = cluster.nodes.values()
        old = membership_of(cluster, "eu-1")
        with us.client() as client:
            push_image(client, "only-in-us")
        push_tag(eu, "v1")
        eu.kill()
        push_tag(us, "lost")
        recover = book.arguments("cluster recover", {"/etc/meridian/meridian.toml": eu.config_file})
        assert "other members are still running: ap-1, us-1" in fails(eu.directory, 1, *recover)

        cluster.kill(cluster.nodes)
        declined = answer(eu, recover, "no")
        assert (declined.returncode, membership_of(cluster, "eu-1").members) == (1, old.members), declined
        assert "Members that will be removed: ap-1 (ap), us-1 (us)\n" in declined.stdout
        assert "\nThese may be lost:" in declined.stdout
        assert "has the log up to index" in declined.stdout
        confirmed = answer(eu, recover, "eu-1")
        assert confirmed.returncode == 0, confirmed
        eu.start()
        wait_until_ready(eu)
        succeeds(eu.directory, *book.arguments("admin node-status"))
        assert (read_tag(eu, "v1"), read_tag(eu, "lost")) == (b"content", None)
        assert wait_for_voters(cluster, "eu-1").cluster_id != old.cluster_id
        push_tag(eu, "v2")
        affected = meridian(*book.arguments("status"), cwd=eu.directory)
        assert (affected.returncode, "only-in-us" in affected.stdout) == (0, True), affected

        sa = cluster.add("sa-1")
        for node in (us, ap, sa):  # The first two are a majority of the old cluster.
            node.start()
        eventually(lambda: all("has halted" in readiness(node) for node in (us, ap)))
        for node in (us, ap):
            assert node.wait_for("member_halted")["kind"] == "removed"
            assert put_tag(node, "refused").status_code == 503
        wait_until_ready(sa)
        assert len(wait_for_voters(cluster, "eu-1", "sa-1").members) == 2
        assert [read_tag(sa, tag) for tag in ("v1", "v2", "lost")] == [b"content", b"content", None]
