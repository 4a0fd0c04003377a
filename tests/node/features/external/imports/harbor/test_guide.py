"""The guide "Move from Harbor", from the dry run to the cut-over, for the recorded company."""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from pathlib import Path

import pytest

from consensus.model.names import RepositoryName
from consensus.system import clock
from node.access import Action
from node.auth.state import StateCache
from node.features.external.imports.harbor.draft import valid_name
from tests.support.harbor import semantics
from tests.support.harbor.commands import differences, imported, lines
from tests.support.harbor.commands import harbor as harbor
from tests.support.harbor.company import load_company
from tests.support.harbor.server import FakeHarbor, recorded_key
from tests.support.lifecycle.retention import Repo
from tests.support.project.sources import ROOT
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal

pytestmark = pytest.mark.e2e

GUIDE = ROOT / "docs/how-to/move-from-harbor.md"
WITHOUT_WAITING = """
from node.cli.main import main
from node.features.external.imports.harbor import pulls
pulls.FLUSH_SECONDS = 0
main()
"""


def guide_commands(path: Path, harbor: FakeHarbor) -> list[str]:
    commands = re.findall(r"^meridian (.+)$", path.read_text(), re.MULTILINE)
    return [command.replace("https://harbor.example.com", harbor.url) for command in commands]


async def kill_during_the_copy(harbor: FakeHarbor, command: str) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", WITHOUT_WAITING, *command.split())
    manifest_paths = set()

    def kill_after_some_images(path: str) -> None:
        if "/manifests/" in path:
            manifest_paths.add(path)
        if len(manifest_paths) > 60 and process.returncode is None:
            process.kill()

    harbor.after_request = kill_after_some_images
    assert await process.wait() == -signal.SIGKILL
    harbor.after_request = lambda _: None


async def stored_tags(terminal: Terminal, repository: str) -> dict[str, str]:
    listed = await terminal.node.admin.items(f"/repositories/{repository}/tags")
    return {tag["name"]: tag["digest"] for tag in listed}


async def require_no_more_access(terminal: Terminal, harbor: FakeHarbor) -> None:
    """Compare what each account may do in each project with what Harbor allows."""
    state = await terminal.node.services.read(StateCache().load)
    accounts = {name: account for name, account in state.accounts.items() if name != "robot:importer"}
    assert len(accounts) == 16

    for project in harbor.projects:
        expected = {name: {"list", "pull"} if project.metadata["public"] == "true" else set() for name in accounts}
        expected["anonymous"] = set(expected["user:alice"])
        for member in harbor.recorded[recorded_key(f"/projects/{project.id}/members", {})]:
            if member["entity_name"] != "admin":
                expected[f"user:{valid_name(member['entity_name'])}"] |= semantics.ROLE_ACTIONS[member["role_id"]]

        own_query = {"q": f"Level=project,ProjectID={project.id}"}
        for query in ({}, own_query):
            for robot in harbor.recorded[recorded_key("/robots", query)]:
                name = robot["name"].replace("$", ":").replace("+", "/")
                expected[name] |= semantics.robot_actions(robot, project.name, clock.wall_ms() // 1000)

        for name, allowed in expected.items():
            account = accounts.get(name)
            is_refused = account and (account.spec.get("disabled") or 0 < account.expires_ms <= clock.wall_ms())
            permissions = state.grants(None if is_refused else account).permissions
            granted = {action.value for action in Action if permissions.allows(action, f"{project.name}/app")}
            assert granted == allowed, (name, project.name)


async def test_the_whole_move(terminal: Terminal, harbor: FakeHarbor) -> None:
    dry_run, projects, images, last_projects, last_images, rules, preview = guide_commands(GUIDE, harbor)
    load_company(harbor)
    harbor.push("web/frontend", "in-use", days=200)
    harbor.pull("web/frontend", "in-use", days=2)
    harbor.push("web/frontend", "unused", days=200)
    pull_times = harbor.pull_times()

    plan = await terminal.run(dry_run)
    assert plan.startswith("Needs a decision:")
    assert plan.splitlines()[-1].split() == ["web", "0", "109", "0", "0", "0", "0"]
    assert "member admin" not in plan
    assert not await imported(terminal, harbor)

    await terminal.run(projects)
    await require_no_more_access(terminal, harbor)
    assert not [name for name in await imported(terminal, harbor) if re.match("Retention|TagRule|Quota|Webhook", name)]

    await kill_during_the_copy(harbor, images)
    assert 0 < len(differences(await terminal.json(dry_run))["missing"]) < 178

    # Harbor refuses an unsigned image, an SBOM, an attestation and the provenance in an index.
    refused = await terminal.json(images, code=1)
    assert [failure["subject"] for failure in refused["failures"]] == ["prod/shop:unsigned", "secure/app:multi"]
    assert {"signed-sbom", "signed-att"} < (await stored_tags(terminal, "prod/shop")).keys()
    for project in harbor.projects:
        for setting in ("enable_content_trust_cosign", "prevent_vul"):
            project.metadata.pop(setting, None)

    # Teams push to both registries, and delete in Harbor.
    api = Repo(terminal.node.admin, "payments/api")
    ours = dict(zip(("latest", "both", "new"), await api.images("latest", "both", "new"), strict=True))
    assert harbor.pull_times() == pull_times
    theirs = [harbor.push("payments/api", tag, days=0) for tag in ("latest", "both")]
    harbor.push("payments/api", "staging", "v2.0.0", days=0)
    harbor.delete("payments/api", "build-2")
    pull_times = harbor.pull_times()
    caught_up = await terminal.json(images)
    assert "payments/api:both" in lines(caught_up, "decisions")

    harbor.push("platform/late", "v1", days=0)
    await terminal.run(last_projects)
    assert differences(await terminal.json(last_images)) == {
        "set_in_meridian": ["payments/api:both", "payments/api:latest"],
        "only_in_meridian": ["payments/api:build-2", "payments/api:new"],
    }
    for repository, artifacts in harbor.artifacts.items():
        tagged = harbor.images.tagged[RepositoryName(repository)]
        expected = {tag.value: str(digest) for tag, digest in tagged.items()}
        expected |= ours if repository == api.name else {}
        assert expected.items() <= (await stored_tags(terminal, repository)).items()

        manifests = await terminal.node.admin.items(f"/repositories/{repository}/manifests")
        digests = {str(digest) for digest in artifacts}
        digests |= {found["digest"] for artifact in artifacts.values() for found in artifact["accessories"] or ()}
        assert digests <= {manifest["digest"] for manifest in manifests}

    await terminal.run(rules)
    await terminal.run(preview)
    decisions = await Repo(terminal.node.admin, "web/frontend").decisions()
    assert (decisions["in-use"][:12], decisions["unused"][:6]) == ("keep: pulled", "remove")

    for repeated in (projects, rules):
        assert (await terminal.json(repeated))["changes"] == []
    for image in theirs:
        await api.pull(str(image.digest))
    assert (await terminal.node.admin.node.client.get("/v2/prod/shop/manifests/unsigned")).status_code == 403
    await require_no_more_access(terminal, harbor)
    assert harbor.pull_times() == pull_times
