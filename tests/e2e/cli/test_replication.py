"""Tests for the commands about replication against real clusters and a standalone node."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_ports
from consensus.system import clock
from node.client.options import Duration
from node.units import format_duration, format_size
from tests.support.cli import MERIDIAN, clean_environment, meridian
from tests.support.nodes import replication_status, running_cluster, running_node
from tests.support.oci_client import push_blob, push_image, push_layers
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def regions(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IsolatedRegions]:
    with isolated_regions(tmp_path_factory.mktemp("regions")) as cluster:
        yield cluster


STORE_CHECKED_LINE = r"eu-1 \[eu\]: store checked against the log \d+ \w+ ago: 0 blobs missing, 0 unknown to the log"


class ReplicationCommand:
    """Runs one command against a region and holds its result."""

    def __init__(self, regions: IsolatedRegions, region: int, *arguments: str) -> None:
        directory = regions.nodes[region].directory
        started_at = clock.monotonic()
        result = meridian(*arguments, cwd=directory)
        self.seconds = clock.monotonic() - started_at
        self.code, self.out, self.error = result.returncode, result.stdout, result.stderr
        assert "Traceback" not in result.stderr

    @property
    def json(self) -> Any:
        return json.loads(self.out)


def layer_of(tag: str) -> str:
    """Return the digest of the layer that `push_image` creates for this tag."""
    return digest_of(tag.encode() * 100)


def metric(regions: IsolatedRegions, region: int, name: str) -> float:
    text = regions.nodes[region].admin("/metrics").text
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(f"{name} "))


def test_status_shows_local_selected_or_all_members(regions: IsolatedRegions) -> None:
    local = ReplicationCommand(regions, EU, "region", "transfers")
    assert (local.code, local.out.split()[:3]) == (0, ["MEMBER", "REGION", "STATE"])
    (_, row, *more) = local.out.splitlines()
    assert row.split()[:3] == ["eu-1", "eu", "ok"]
    assert all(re.fullmatch(STORE_CHECKED_LINE, line) for line in more)
    all_members = ReplicationCommand(regions, EU, "region", "transfers", "--all", "--json").json["members"]
    assert [each["member"] for each in all_members] == ["eu-1", "ap-1", "us-1"]
    (one,) = ReplicationCommand(regions, EU, "region", "transfers", "--region", "us", "--json").json["members"]
    assert (one["region"], one["state"], one["replication"]["totals"]["failed"]) == ("us", "ok", {})
    unknown = ReplicationCommand(regions, EU, "region", "transfers", "--region", "zz")
    assert (unknown.code, unknown.out) == (2, "")
    assert "unknown region or member zz; choose from ap, eu, us" in unknown.error


def test_wait_fetches_the_image_and_lag_is_recorded(regions: IsolatedRegions) -> None:
    push_image(regions.clients[EU], "fetch")
    digest = layer_of("fetch")
    before = ReplicationCommand(regions, EU, "image", "show", digest)
    assert before.code == 0
    assert "500 B" in before.out
    assert "team/app@sha256:" in before.out
    rows = {line.split()[0]: line for line in before.out.splitlines() if line[:5] in {"eu-1 ", "us-1 ", "ap-1 "}}
    assert rows["eu-1"].split() == ["eu-1", "eu", "present", "yes", "present"]
    assert "to be fetched on the first pull; present on eu-1" in rows["us-1"]
    only = ReplicationCommand(
        regions, EU, "image", "replicate", "team/app:fetch", "--region", "us,eu", "--timeout", "30s"
    )
    assert only.code == 0, only.error
    assert sorted(only.out.splitlines()) == [
        f"{name}: team/app:fetch is complete: 2 blobs, 516 B" for name in ("eu-1 [eu]", "us-1 [us]")
    ]
    after = {
        each["member"]: each
        for each in ReplicationCommand(regions, AP, "image", "show", digest, "--json").json["members"]
    }
    assert {name: each["state"] for name, each in after.items()} == {
        "eu-1": "present",
        "us-1": "present",
        "ap-1": "missing",
    }
    assert metric(regions, US, "meridian_replication_lag_seconds_count") == 2
    assert 0 < metric(regions, US, "meridian_replication_lag_seconds_sum") < 120
    (us,) = ReplicationCommand(regions, EU, "region", "transfers", "--region", "us-1", "--json").json["members"]
    assert (us["replication"]["totals"]["stored"], us["replication"]["lag"]["count"]) == (2, 2)
    assert us["replication"]["lag"]["p50_seconds"] <= us["replication"]["lag"]["p99_seconds"]
    everywhere = ReplicationCommand(regions, US, "image", "replicate", "team/app:fetch", "--json")
    assert everywhere.code == 0, everywhere.error
    assert {each["state"] for each in everywhere.json["members"]} == {"complete"}


def test_wait_without_fetch_times_out_and_lists_missing_blobs(regions: IsolatedRegions) -> None:
    push_image(regions.clients[EU], "look")
    result = ReplicationCommand(
        regions, EU, "image", "replicate", "team/app:look", "--region", "ap", "--timeout", "5s", "--no-fetch"
    )
    assert (result.code, result.out) == (3, "")
    assert result.seconds >= 5
    lines = result.error.splitlines()
    assert "meridian: timed out after 5 s waiting for team/app:look to replicate" in lines
    assert "  ap-1 [ap]: missing 2 blobs" in lines
    assert f"    {layer_of('look')} (400 B): to be fetched on the first pull; present on eu-1" in lines
    assert "us-1" not in result.error
    (ap,) = ReplicationCommand(regions, EU, "region", "transfers", "--region", "ap", "--json").json["members"]
    assert ap["replication"]["transfers"] == []


def test_invalid_arguments_are_reported_in_one_line(regions: IsolatedRegions) -> None:
    push_image(regions.clients[EU], "v1")
    for arguments, code, text in (
        (("image", "show", "sha256:zz"), 2, "a digest has at least 4 hexadecimal digits"),
        (("image", "show", f"sha256:{'0' * 64}"), 1, "not found: it was never pushed"),
        (("image", "show", f"sha256:{'0' * 64}"), 1, "no repository that you may pull has the image"),
        (("image", "replicate", "team/app:none"), 1, "none not found in repository team/app"),
        (("image", "replicate", "no/such@sha256:" + "0" * 64), 1, "not found in repository no/such"),
        (("image", "replicate", "No Such:1"), 2, "expected REPOSITORY:TAG or REPOSITORY@DIGEST"),
        (("image", "replicate", "team/app@sha256:1"), 2, "expected REPOSITORY:TAG or REPOSITORY@DIGEST"),
        (
            ("image", "replicate", "team/app:v1", "--region", "zz"),
            2,
            "unknown region or member zz; the regions are ap, eu, us",
        ),
        (("image", "replicate", "team/app:v1", "--region", ","), 2, "specify at least one region"),
        (
            ("image", "replicate", "team/app:v1", "--timeout", "soon"),
            2,
            "is not a duration such as 250ms, 90s, 1h30m or 7d",
        ),
    ):
        result = ReplicationCommand(regions, EU, *arguments)
        assert (result.code, result.out) == (code, ""), result.error
        (line,) = result.error.splitlines()
        assert line.startswith("meridian: ")
        assert text in line


def test_shell_completion_offers_regions_and_members(regions: IsolatedRegions) -> None:
    directory = regions.nodes[EU].directory

    def complete(*words: str) -> list[str]:
        variables = {"COMP_WORDS": " ".join(words), "COMP_CWORD": str(len(words) - 1)}
        config = {"MERIDIAN_CONFIG": str(directory / "meridian.toml")}
        result = meridian(cwd=directory, _MERIDIAN_COMPLETE="bash_complete", **variables, **config)
        return [line.partition(",")[2] for line in result.stdout.splitlines()]

    assert complete("meridian", "image", "rep") == ["replicate"]
    # Completion offers nothing if the node does not respond within a second.
    eventually(lambda: complete("meridian", "image", "replicate", "--region", "eu,a") == ["eu,ap", "eu,ap-1"])
    eventually(lambda: complete("meridian", "region", "transfers", "--region", "us") == ["us", "us-1"])


def known_members(regions: IsolatedRegions, region: int) -> set[str]:
    """Return the members that the region's replicator knows."""
    (local,) = ReplicationCommand(regions, region, "region", "transfers", "--json").json["members"]
    return {each["member"] for each in local["replication"]["members"]}


def start_watch(regions: IsolatedRegions, output: int, **variables: str) -> subprocess.Popen[bytes]:
    directory = regions.nodes[EU].directory
    environment = clean_environment({"MERIDIAN_CONFIG": str(directory / "meridian.toml"), **variables})
    return subprocess.Popen(
        [*MERIDIAN, "region", "transfers", "--watch"], env=environment, cwd=directory, stdout=output
    )


def lines_of_us(path: Path) -> list[bytes]:
    return [line for line in path.read_bytes().splitlines() if b"us-1 [us]" in line]


def test_watch_prints_lines_until_interrupted(regions: IsolatedRegions, tmp_path: Path) -> None:
    path = tmp_path / "output"
    with path.open("wb") as file, start_watch(regions, file.fileno(), PYTHONUNBUFFERED="1") as process:
        try:
            eventually(lambda: b"us-1 [us]: 0 in flight" in path.read_bytes())
            before = len(lines_of_us(path))
            content = os.urandom(4 * 1024 * 1024)
            digest = push_blob(regions.clients[AP], content)
            assert regions.clients[US].get(f"/v2/team/app/blobs/{digest}").content == content
            # The count of stored blobs changes, however fast the fetch was.
            eventually(lambda: len(lines_of_us(path)) > before)
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0


def test_watch_redraws_on_a_terminal(regions: IsolatedRegions) -> None:
    controller, terminal = os.openpty()
    with start_watch(regions, terminal, TERM="xterm", COLUMNS="120") as process:
        os.close(terminal)
        shown = b""
        while shown.count(b"us-1 [us]") < 2:
            shown += os.read(controller, 65536)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0
    os.close(controller)


def test_status_and_wait_report_an_unreachable_region(regions: IsolatedRegions) -> None:
    push_image(regions.clients[US], "gone")
    digest = layer_of("gone")
    assert ReplicationCommand(regions, EU, "region", "transfers", "--all").code == 0
    eventually(lambda: known_members(regions, EU) == {"us-1", "ap-1"})
    regions.nodes[US].kill()
    eventually(lambda: regions.clients[EU].get("/v2/team/app/manifests/gone").status_code == 200)
    status = ReplicationCommand(regions, EU, "region", "transfers", "--all")
    assert status.code == 3
    assert "us-1 [us]: cannot connect to" in status.out
    unreachable = ReplicationCommand(
        regions, EU, "image", "replicate", "team/app:gone", "--region", "us", "--timeout", "3"
    )
    assert (unreachable.code, unreachable.out) == (3, "")
    assert "  us-1 [us]: unreachable: cannot connect to" in unreachable.error
    incomplete = ReplicationCommand(
        regions, EU, "image", "replicate", "team/app:gone", "--region", "ap", "--timeout", "12"
    )
    assert incomplete.code == 3
    assert f"{digest} (400 B): fetch failed " in incomplete.error
    assert "SourcesUnreachable: " in incomplete.error
    assert "of the locations in the log, us-1 is unreachable" in incomplete.error
    regions.start(US)
    assert ReplicationCommand(regions, EU, "image", "replicate", "team/app:gone", "--timeout", "60").code == 0


@pytest.fixture
def relayed_pair(tmp_path: Path) -> Iterator[ProcessCluster]:
    with running_cluster(tmp_path, "eu", "us", gateways=2) as cluster:
        yield cluster


def test_slow_transfer_reports_progress_until_wait_returns(relayed_pair: ProcessCluster) -> None:
    eu, us = relayed_pair["eu"], relayed_pair["us"]
    with eu.client() as client:
        (digest,) = push_layers(client, "slow", os.urandom(32 * 1024 * 1024))
    relayed_pair.throttle(1024 * 1024)  # Leaves half a minute to observe the progress.
    command = [*MERIDIAN, "image", "replicate", "team/app:slow", "--region", "us"]
    environment = clean_environment({"MERIDIAN_CONFIG": str(eu.config_file)})
    with subprocess.Popen(command, env=environment, cwd=eu.directory, stdout=subprocess.PIPE) as waiting:
        try:
            progress_values: set[int] = set()

            def has_progressed() -> bool:
                transfers = replication_status(us)["transfers"]
                if any(each["digest"] == digest and each["bytes_per_second"] for each in transfers):
                    (transfer,) = (each for each in transfers if each["digest"] == digest)
                    assert transfer["bytes_per_second"] < 8 * 1024 * 1024
                    assert [source["member"] for source in transfer["sources"]] == ["eu"]
                    progress_values.add(transfer["received_bytes"])
                return len(progress_values) > 3

            eventually(has_progressed)
            relayed_pair.throttle(1e9)
            assert waiting.wait(60) == 0
        finally:
            waiting.kill()
        assert waiting.stdout
        assert b"us [us]: team/app:slow is complete: 1 blobs, 32.0 MiB" in waiting.stdout.read()


@pytest.mark.raft_only
def test_wait_without_quorum_resolves_digests_but_not_tags(pair: ProcessCluster) -> None:
    eu, us = pair["eu"], pair["us"]
    with eu.client() as client:
        manifest = digest_of(push_image(client, "v1"))
    us.kill()
    eu.stop()
    eu.start()  # After the restart, eu has never reached us.
    eventually(lambda: is_responding(eu))

    def wait(reference: str, regions: str, timeout: str = "2") -> subprocess.CompletedProcess[str]:
        arguments = ("image", "replicate", f"team/app{reference}", "--region", regions, "--timeout", timeout)
        result = meridian(*arguments, cwd=eu.directory)
        assert "Traceback" not in result.stderr
        return result

    assert wait(f"@{manifest}", "eu", timeout="60").returncode == 0
    nowhere = wait(f"@{manifest}", "ap")
    assert nowhere.returncode == 2  # The state has the region of every member, also of one that was never reached.
    assert "unknown region or member ap; the regions are eu, us" in nowhere.stderr
    assert wait(f"@{manifest}", "us").returncode == 3
    unknown = meridian("region", "transfers", "--region", "ap", cwd=eu.directory)
    assert (unknown.returncode, unknown.stdout) == (2, "")
    by_tag = wait(":v1", "eu")
    assert by_tag.returncode == 3
    assert "  cannot get the current progress from the node: " in by_tag.stderr
    rules = meridian("get", "replication-rules", cwd=eu.directory)
    assert "cannot confirm that it is up to date" in rules.stderr


def is_responding(node: NodeProcess) -> bool:
    try:
        with node.client() as client:
            return client.get("/api/v1/replication").status_code == 200
    except httpx.TransportError:
        return False


def test_commands_work_on_a_standalone_node(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1) as node, node.client() as client:
        push_image(client, "v1")

        def run_json(*arguments: str) -> Any:
            result = meridian(*arguments, cwd=tmp_path)
            assert result.returncode == 0, result
            return json.loads(result.stdout)

        (local,) = run_json("region", "transfers", "--all", "--json")["members"]
        assert (local["state"], local["reason"]) == ("standalone", "this node is not a member of a cluster")
        assert run_json("image", "replicate", "team/app:v1", "--json")["members"][0]["state"] == "complete"
        assert run_json("image", "show", "team/app:v1", "--json")["reasons"] == {local["region"]: ["pushed here"]}
        assert run_json("image", "show", layer_of("v1"), "--json")["members"][0]["state"] == "present"
        move_leader = meridian("admin", "move-leader", local["member"], cwd=tmp_path)
        assert (move_leader.returncode, move_leader.stderr) == (
            1,
            "meridian: cannot transfer leadership: this node is not a member of a cluster\n",
        )


def test_commands_report_an_unreachable_node(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    for arguments in (
        ("region", "transfers"),
        ("region", "transfers", "--watch"),
        ("image", "show", f"sha256:{'0' * 64}"),
        ("image", "replicate", "team/app:v1"),
    ):
        result = meridian(*arguments, cwd=tmp_path, MERIDIAN_LISTEN_ADDRESS=f"127.0.0.1:{port}")
        assert result.returncode == 1, result
        assert f"http://127.0.0.1:{port}: request failed" in result.stderr
        assert len(result.stderr.splitlines()) == 1


def test_durations_sizes_and_images_are_parsed_and_formatted() -> None:
    assert [Duration()(text) for text in ("90", "1.5s", "5m", "1h")] == [90, 1.5, 300, 3600]
    assert [format_size(count) for count in (0, 1023, 1536, 5 * 1024**2, 2 * 1024**4, 3000 * 1024**4)] == [
        "0 B",
        "1023 B",
        "1.5 KiB",
        "5.0 MiB",
        "2.0 TiB",
        "3000.0 TiB",
    ]
    assert [format_duration(text) for text in (None, 0.25, 90, 7200)] == ["-", "0.2 s", "1.5 min", "2 h"]
