"""Tests for `meridian events`, `tag history`, `tag rollback` and `image list` against a real node."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.telemetry.logs import timestamp
from tests.support.cli import MERIDIAN, clean_environment, meridian, succeeds
from tests.support.nodes import running_node
from tests.support.oci_client import push_image, push_manifest
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    settings = {"registry.delete_tags": True, "registry.delete_manifests": True}
    with running_node(tmp_path_factory.mktemp("node"), gateways=1, settings=settings) as running:
        yield running


def push(node: NodeProcess, repository: str, tag: str, content: str) -> str:
    """Point a tag at an image that is also tagged `content`, and return its digest."""
    with node.client() as client:
        manifest = push_image(client, content, repository)
        push_manifest(client, tag, manifest, repository)
    return digest_of(manifest)


def tags(node: NodeProcess, repository: str) -> dict[str, str]:
    return {each["name"]: each["digest"] for each in node.api(f"/repositories/{repository}/tags").json()["items"]}


def time_between_changes() -> str:
    """Return a time that is later than all changes so far, and earlier than all that follow."""
    time_ms = clock.wall_ms() + 1
    eventually(lambda: clock.wall_ms() > time_ms)
    return timestamp(time_ms)


@contextmanager
def started(node: NodeProcess, *arguments: str, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*MERIDIAN, *arguments], cwd=node.directory, env=clean_environment({}), **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def test_rollback_undoes_the_last_change_and_appears_in_the_history(node: NodeProcess) -> None:
    first, second = push(node, "one", "latest", "v1"), push(node, "one", "latest", "v2")
    _, row, summary = succeeds(node.directory, "tag", "rollback", "one:latest", "--dry-run").splitlines()
    assert (row.split(), summary) == (["one", "latest", second[:19], first[:19]], "would roll back 1 tag (dry run)")
    assert tags(node, "one")["latest"] == second
    assert succeeds(node.directory, "tag", "rollback", "one:latest").endswith("\nrolled back 1 tag\n")
    assert tags(node, "one")["latest"] == first
    words = succeeds(node.directory, "tag", "history", "one:latest").split()
    assert [word for word in words if word in (first, second, "rollback")] == [first, "rollback", second, first]
    assert succeeds(node.directory, "tag", "rollback", "one:latest", "--to", first) == "nothing to roll back\n"


def test_rollback_to_an_unknown_manifest_fails(node: NodeProcess) -> None:
    push(node, "two", "latest", "v1")
    result = meridian(
        "tag", "rollback", "two:latest", "--to", digest_of(b""), "--dry-run", "--json", cwd=node.directory
    )
    (change,) = json.loads(result.stdout)["changes"]
    assert result.returncode == 1
    assert "cannot be restored" in change["problem"]
    assert change["problem"] in result.stderr


@pytest.mark.slow
def test_rollback_of_a_glob_asks_only_on_a_terminal(node: NodeProcess) -> None:
    old = push(node, "team/a", "latest", "v1")
    push(node, "team/b/c", "latest", "v1")
    command = ("tag", "rollback", "team/**:*", "--at", time_between_changes())
    new = push(node, "team/a", "latest", "v2")
    push(node, "team/b/c", "latest", "v2")
    controller, terminal = os.openpty()
    for answer, code, latest in ((b"n\n", 1, new), (b"y\n", 0, old)):
        os.write(controller, answer)
        with started(node, *command, "--keep-new", stdin=terminal, stderr=subprocess.PIPE) as process:
            assert b"Roll back 2 tags?" in process.communicate(timeout=60)[1]
        assert (process.returncode, tags(node, "team/a")) == (code, {"latest": latest, "v1": old, "v2": new})
    os.close(controller)
    os.close(terminal)
    with started(node, *command, stdin=subprocess.DEVNULL) as process:
        assert process.wait(60) == 0
    assert tags(node, "team/a") == tags(node, "team/b/c") == {"latest": old, "v1": old}
    _, *rows = map(str.split, succeeds(node.directory, "image", "list", "team/a").splitlines())
    assert [row[:2] for row in rows] == [[old[:19], "latest,"], [new[:19], "-"]]
    assert rows[0][2] == "v1"
    untagged = json.loads(succeeds(node.directory, "image", "list", "team/a", "--untagged", "--json"))
    assert [each["digest"] for each in untagged["items"]] == [new]


def test_events_are_filtered_and_paged_to_the_end(node: NodeProcess) -> None:
    digest = push(node, "filtered", "latest", "v1")
    lines = succeeds(node.directory, "events", "--repository", "filt*", "--type", "tag.*").splitlines()
    assert [line.split()[-1] for line in lines] == [f"filtered:v1@{digest}", f"filtered:latest@{digest}"]
    cursor = node.api("/events?after=latest").json()["cursor"]
    specs = {
        "ReplicationRule": {"mode": "prefetch", "repositories": ["x"]},
        "DurabilityRule": {"repositories": ["x"], "copies": 1},
        "ResidencyRule": {"repositories": ["x"], "denied_regions": ["us"]},
        "BandwidthLimit": {"bytes_per_second": 10**9},
    }
    node.apply(*({"kind": kind, "name": f"r{n}", "spec": spec} for kind, spec in specs.items() for n in range(251)))
    lines = succeeds(node.directory, "events", "--after", cursor, "--json").splitlines()
    assert len({json.loads(line)["resource"] for line in lines}) == len(lines) == 1004


def test_follow_ends_quietly_when_its_output_is_closed(node: NodeProcess) -> None:
    push(node, "piped", "latest", "v1")
    with started(node, "events", "-f", "--repository", "piped", stdout=subprocess.PIPE, stderr=subprocess.PIPE) as cli:
        assert cli.stdout
        assert cli.stderr
        assert b"piped" in cli.stdout.readline()
        cli.stdout.close()
        push(node, "other", "latest", "v1")  # The filtered events cause a heartbeat.
        assert (cli.wait(60), cli.stderr.read()) == (0, b"")


@pytest.mark.slow
def test_follow_continues_across_restarts(node: NodeProcess, tmp_path: Path) -> None:
    output, after = tmp_path / "output", node.api("/events?after=latest").json()["cursor"]

    def push_and_wait(name: str) -> None:
        push(node, "followed", name, f"{name}-content")
        eventually(lambda: f'"tag":"{name}"' in output.read_text())

    with output.open("wb") as file, started(node, "events", "--follow", "--json", "--after", after, stdout=file):
        push_and_wait("first")
        for name, end in (("stopped", node.stop), ("killed", node.kill)):
            end()
            node.start_and_wait()
            push_and_wait(name)
    assert [*map(json.loads, output.read_text().splitlines())] == node.api(f"/events?after={after}").json()["items"]
