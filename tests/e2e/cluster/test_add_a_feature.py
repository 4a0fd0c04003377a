"""Follows docs/contributing/add-a-feature.md on a copy of the source tree, and runs the result as a cluster."""

from __future__ import annotations

import asyncio
import difflib
import hmac
import re
import shutil
from pathlib import Path

import pytest
import yaml

from chaos.harness.cluster import loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from tests.support.nodes import TEST_SETTINGS, running_node, wait_until_ready
from tests.support.oci_client import push_image
from tests.support.upgrade.source_tree import PACKAGES, copy_sources, run
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/contributing/add-a-feature.md").read_text()
NEW_PACKAGE = "node/features/lifecycle/announcements/"
# A code block, with the path of its file if the sentence before it ends with one.
CODE_BLOCK = re.compile(
    r"(?:`(?P<path>[\w/.]+)`:\n\n)?^```(?P<language>\w+)\n(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL
)


def follow_page(tree: Path) -> list[str]:
    """Create and patch the files that the page shows, and return its shell commands."""
    commands = []
    for path, language, text in CODE_BLOCK.findall(PAGE):
        if language == "sh":
            commands += text.splitlines()
        elif language == "diff":
            old, new = ("".join(f"{line[1:]}\n" for line in text.splitlines() if line[:1] != sign) for sign in "+-")
            content = (tree / path).read_text()
            assert content.count(old) == 1, f"this change does not apply to {path}:\n{text}"
            (tree / path).write_text(content.replace(old, new))
        else:
            assert not (tree / path).exists(), f"this block must name a new file:\n{text}"
            (tree / path).parent.mkdir(exist_ok=True)
            (tree / path).write_text(text)
    return commands


def sources(tree: Path) -> dict[str, list[str]]:
    files = [
        file for package in PACKAGES for file in (tree / package).rglob("*") if file.suffix in {".py", ".sql", ".html"}
    ]
    return {file.relative_to(tree).as_posix(): file.read_text().splitlines() for file in files}


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """An unchanged copy of the product's source tree."""
    return copy_sources(tmp_path / "source")


def test_page_changes_one_line_outside_the_new_package(tree: Path) -> None:
    before = sources(tree)
    follow_page(tree)
    outside = {name: lines for name, lines in sources(tree).items() if not name.startswith(NEW_PACKAGE)}
    assert outside.keys() == before.keys()
    changed = [name for name in before if before[name] != outside[name]]
    lines = [line for name in changed for line in difflib.ndiff(before[name], outside[name]) if line[0] in "+-"]
    assert len(lines) == 1, lines


def announced(node: NodeProcess) -> dict[str, str]:
    """Return the signature of each image that the node has announced."""
    return {record["image"]: record["signature"] for record in node.events("tag_announced")}


def push(node: NodeProcess, image: str) -> None:
    repository, tag = image.split(":")
    with node.client() as client:
        push_image(client, tag, repository)


def wait_until_handled(node: NodeProcess) -> None:
    """Wait until the controller has saved a cursor after the last tag, using the operation that the page adds."""
    cursor = int(node.api("/events?types=tag.set").json()["items"][-1]["cursor"])
    eventually(lambda: int(node.api("/announcements/progress").json().get("cursor", 0)) >= cursor)


def test_one_registration_adds_the_command_the_page_and_the_metrics(tree: Path, tmp_path: Path) -> None:
    commands = follow_page(tree)
    with running_node(tmp_path / "node", gateways=1, start=False) as node:
        node.use_source_root(tree)
        node.start_and_wait()
        assert "meridian_announcements_total 0.0" in node.admin("/metrics").text

        assert "Show the progress of announcements." in run("meridian --help", tree, node)
        output = "".join(run(command, tree, node) for command in commands)
        assert "Handled the events up to" in output
        eventually(lambda: "meridian_announcers 1.0" in node.admin("/metrics").text)

        push(node, "team/app:v1")
        wait_until_handled(node)
        assert "meridian_announcements_total 1.0" in node.admin("/metrics").text

        with node.client() as browser:
            assert 'href="/ui/policies/announcements"' in browser.get("/ui/policies").text
            assert re.search("Handled the events up to [1-9]", browser.get("/ui/policies/announcements").text)


def test_controller_of_the_page_runs_on_one_member_and_continues_on_another(tree: Path, tmp_path: Path) -> None:
    commands = follow_page(tree)
    secret = yaml.safe_load((tree / "announcer.yaml").read_text())["spec"]["signing_key"]

    def signed(image: str) -> dict[str, str]:
        return {image: hmac.new(secret.encode(), image.encode(), "sha256").hexdigest()}

    settings = {**TEST_SETTINGS, "node.gateways": 1}
    with loopback_cluster(tmp_path, ("eu", "us", "ap"), settings, relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        for node in cluster.nodes.values():
            node.use_source_root(tree)
            node.start()
        wait_until_ready(*cluster.nodes.values())
        output = "".join(run(command, tree, cluster["us"]) for command in commands)
        assert "team/**" in output
        assert secret not in output

        push(cluster["ap"], "other/app:v1")
        push(cluster["ap"], "team/app:v1")
        wait_until_handled(cluster["ap"])
        first = cluster[asyncio.run(cluster.leader())]
        others = [node for node in cluster.nodes.values() if node is not first]
        eventually(lambda: announced(first))
        assert [*map(announced, (first, *others))] == [signed("team/app:v1"), {}, {}]

        first.kill()
        second = cluster[asyncio.run(cluster.leader())]
        others.remove(second)
        shutil.rmtree(second.data_dir / "keys")  # The new leader must fetch the key from the third member.
        push(second, "team/app:v2")
        wait_until_handled(second)
        eventually(lambda: announced(second))
        assert [*map(announced, (second, *others))] == [signed("team/app:v2"), {}]
    files = [file for node in cluster.nodes.values() for file in node.directory.rglob("*") if file.is_file()]
    assert not [file for file in files if secret.encode() in file.read_bytes()]
