"""The steps for the commands of the CLI that do more than call one operation."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import click

from bench.sweep.dataset import APP, BUILDS, PROJECT, VULNERABILITY
from bench.sweep.site import Scenario, Site, Step
from node.cli.main import cli
from node.cli.tree import visible_paths

# A group stands for all of its commands.
_SKIPPED = {
    "only wraps operations that are measured": """
        api, delete, edit, whoami, auth can-i, admin gc, advisories delete, advisories setup, advisories status,
        audit anomalies, audit checkpoint, drill evidence, drill history, image block, image unblock, image delete,
        image pin, image promote, image purge, image replicate, project add-member, project create, project delete,
        project remove-member, project update, repo delete, repo rename, repo restore, repo update, retention history,
        retention undo, robot create, robot delete, robot revoke, robot rotate, robot show, tag delete, tag restore,
        tag rollback, token, image restore, backup run, user create, user delete, user update,
        webhook history, webhook replay""",
    "reads no data of the registry": """
        version, completion, explain, config, login, logout, auth list, auth switch, drill list, drill show, serve,
        admin node-status, admin rotate-key, admin clean-backups""",
    "needs a cluster": """
        cluster, node, region, lab, local, drill run, drill stop, admin check, admin clean-drill, admin migrate,
        admin move-leader, admin rejoin, admin salvage""",
    "needs a stopped node": "admin adopt-store, admin clear-alarm, admin convert",
    "needs an outside service": "advisories download, webhook test",
}

_PATHS = list(visible_paths(cli, click.Context(cli)))
_COMMANDS = [path for path in _PATHS if not any(other.startswith(f"{path} ") for other in _PATHS)]
DECLARED = [f"cli {command}" for command in _COMMANDS]
SKIPPED = {
    f"cli {command}": reason
    for reason, names in _SKIPPED.items()
    for name in names.split(",")
    for command in _COMMANDS
    if f"{command} ".startswith(f"{name.strip()} ")
}

_READS = (
    *("status", "doctor", "events", "get AdmissionPolicy", "admin hash", "audit list", "audit verify", "user list"),
    *("project list", f"project show {PROJECT}", "project usage", "robot list", "repo list", f"repo show {BUILDS}"),
    *(f"tag list {BUILDS}", f"tag history {APP}:v1", f"image list {BUILDS}", f"image search {VULNERABILITY}"),
    *(f"image {verb} {APP}:v1" for verb in ("show", "check", "scan", "packages")),
    *(f"image diff {APP}:v0 {APP}:v1", "retention run --dry-run"),
)


def _step(site: Site, line: str) -> Step:
    """`{new}` stands for a new name, and `{last}` for the previous one. `{files}` is the directory of the node."""
    command = next(command for command in _COMMANDS if f"{line} ".startswith(f"{command} "))
    statuses = (0, 1) if command in ("status", "doctor") else (0,)  # They report that there is only one copy.

    def run() -> bytes:
        if "{new}" in line:
            site.last = f"copy{next(site.serials)}"
        names = {"files": site.node.directory, "new": site.last, "last": site.last}
        return site.run_command(*(word.format(**names) for word in shlex.split(line)), statuses=statuses)

    return Step(f"cli {command}", run)


def reads(site: Site) -> Iterator[Scenario]:
    """Yield the commands that change nothing."""
    for line in _READS:
        yield [_step(site, line)]

    def export() -> bytes:
        documents = site.run_command("export")
        (site.node.directory / "resources.yaml").write_bytes(documents)
        return documents

    changes = [_step(site, f"{command} -f {{files}}/resources.yaml") for command in ("diff", "apply")]
    yield [Step("cli export", export), *changes]


def copies(site: Site) -> Iterator[Scenario]:
    """Yield the commands that copy content. They add to the node's data, so they come last."""
    yield [_step(site, "advisories import {files}/all.zip")]
    yield [
        _step(site, "backup create {files}/{new} --without-secrets"),
        _step(site, "backup list {files}/{last}"),
        _step(site, "backup verify {files}/{last}"),
        _step(site, f"backup restore {{files}}/{{last}} --repository {APP}"),
    ]
    yield [
        _step(site, f"image export {{files}}/{{new}} --repository {APP}"),
        _step(site, "image import oci:{files}/{last} --prefix {last}"),
    ]
