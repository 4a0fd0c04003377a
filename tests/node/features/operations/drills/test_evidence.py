"""`meridian drill history` and `meridian drill evidence`, against edited files and tampered databases."""

from __future__ import annotations

import json
import shutil
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import cast

import click
import pytest
from click.testing import CliRunner, Result
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from consensus.system import clock
from node.cli.main import cli
from node.errors import ChainBroken
from node.features.loaded import KIND_CATALOG
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.create import create_backup
from node.features.operations.backup.scope import BackupScope
from node.features.operations.backup.source import BackupSource
from node.features.operations.drills import runs
from node.features.operations.drills.evidence.files import SIGNATURE_FILE, SUMS_FILE, sign_files, verify_files
from node.telemetry.logs import timestamp
from tests.support.access import advance_wall_clock
from tests.support.gateway.audit import run_command, tamper
from tests.support.management import ManagedNode, document, drill_progress, drill_summary, managed_node, problems

HOSTILE = "<script>alert(1)</script>"


@pytest.fixture
async def api(data_dir: Path) -> AsyncIterator[ManagedNode]:
    """A node with a run that passed, one that failed and one that was skipped, between the pushes of a team."""
    async with managed_node(data_dir) as api:
        reports = {"a": drill_summary(), "b": drill_summary(passed=False, faults=[], errors=[HOSTILE])}
        for run_id, report in reports.items():
            await api.node.push_image("secret-team/app", run_id)
            await api.client.put(f"/drill-runs/{run_id}", json={"progress": drill_progress(report=report)})
        skip = partial(runs.skip_change, "c", "weekly", drill="region-loss", region="us", reason="ap-1 is down")
        await runs.commit(api.services.read, api.services.proposer, skip)
        yield api


async def files_of(api: ManagedNode, **query: str) -> dict[str, bytes]:
    return {name: text.encode() for name, text in (await api.get("/drill-evidence", **query))["files"].items()}


def verify(directory: Path, *options: str) -> Result:
    return CliRunner().invoke(cast(click.Command, cli), ["drill", "evidence", "--verify", str(directory), *options])


async def test_evidence_has_the_runs_and_objectives_but_no_event_of_a_team(api: ManagedNode) -> None:
    rule = {"repositories": ["**"], "regions": ["eu"], "deadline": "5m", "slo": 0.99}
    await api.apply(document("ReplicationRule", "releases", rule))
    files = await files_of(api)

    evidence = verify_files(files, []).evidence
    assert [(row.id, row.passed, row.push_rto_seconds) for row in evidence.runs] == [
        ("c", None, None),
        ("b", False, None),
        ("a", True, 4.5),
    ]
    assert (len(evidence.events), evidence.unchained_runs) == (5, ())
    assert not [name for name, content in files.items() if b"secret-team" in content]

    page = files["index.html"].decode()
    for text in ("<svg", "ap-1 is down", "objective 15 s", "99% of the images within 5 minutes", "&lt;script&gt;"):
        assert text in page
    assert not [text for text in ("<script", "<link", "src=", "url(", "@import") if text in page]


async def test_any_edit_omission_or_addition_fails(api: ManagedNode) -> None:
    files = await files_of(api)
    key = verify_files(files, []).checkpoint.key

    forgeries = [files | {"reports/d.json": files["reports/a.json"]}]
    for name, content in files.items():
        forgeries.append({other: files[other] for other in files if other != name})
        forgeries.append(files | {name: content + b"\n"})
        forgeries.append(files | {name: content[:40] + bytes([content[40] ^ 1]) + content[41:]})
    unsigned = {name: files[name] for name in files.keys() - {SUMS_FILE, SIGNATURE_FILE}}
    forgeries.append(sign_files(unsigned, Ed25519PrivateKey.generate()))

    for forgery in forgeries:
        for keys in ([], [key]):
            with pytest.raises(ChainBroken):
                verify_files(forgery, keys)


@pytest.mark.parametrize(
    "script",
    [
        "DELETE FROM resources WHERE kind = 'DrillRun' AND name = 'b'",
        "UPDATE resources SET spec = CAST(replace(spec, '4.5', '1.0') AS BLOB) WHERE kind = 'DrillRun'",
        "DELETE FROM events WHERE type = 'drill.finished'",
        "UPDATE events SET detail = 'passed' WHERE type = 'drill.finished'",
    ],
)
async def test_the_cluster_signs_no_runs_that_were_tampered_with(api: ManagedNode, script: str) -> None:
    await api.post("/audit/checkpoints")
    tamper(api.services.config, script)
    assert "do not match the hash chain" in str(problems(await api.client.get("/drill-evidence"), 409))


async def test_the_period_has_only_its_own_runs(api: ManagedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    await api.client.put("/drill-runs/d", json={"progress": drill_progress()})
    advance_wall_clock(monkeypatch, 3600)
    await api.client.put("/drill-runs/d", json={"progress": drill_progress(seconds=30, report=drill_summary())})

    evidence = verify_files(await files_of(api, since=timestamp(clock.cluster_ms() - 600_000)), []).evidence
    assert [row.id for row in evidence.runs] == ["d"]
    assert [chained.event.type for chained in evidence.events] == ["drill.started", "drill.finished"]


@pytest.mark.e2e
async def test_commands_list_export_and_verify_without_the_cluster(api: ManagedNode, tmp_path: Path) -> None:
    rows = json.loads((await run_command(api, "drill", "history", "--since", "1d", "--json")).stdout)
    assert [(row["id"], row["region"], row["passed"], row["pull_rto_seconds"]) for row in rows] == [
        ("c", "us", None, None),
        ("b", "eu", False, None),
        ("a", "eu", True, 1.5),
    ]
    assert "schedule:weekly" in (await run_command(api, "drill", "history")).stdout

    export = ("drill", "evidence", "--since", "30d", "--output", tmp_path / "out")
    assert (await run_command(api, *export)).exit_code == 0
    assert "is not empty" in (await run_command(api, *export)).stderr
    key = (await api.post("/audit/checkpoints"))["key"]
    copy = Path(shutil.move(tmp_path / "out", tmp_path / "copy"))
    assert (await run_command(api, "audit", "verify", "--checkpoint", copy / "checkpoint.json")).exit_code == 0

    unpinned = verify(copy)
    assert (unpinned.exit_code, "--public-key" in unpinned.stderr) == (0, True)
    assert f"{key}, which was taken from the evidence itself" in unpinned.stdout
    pinned = verify(copy, "--public-key", key)
    assert (pinned.exit_code, pinned.stderr) == (0, "")
    assert verify(copy, "--public-key", f"\N{BYTE ORDER MARK}{key}\r\n").exit_code == 0
    assert "takes the key itself" in verify(copy, "--public-key", "cluster.pub").stderr
    assert "is not trusted" in verify(copy, "--public-key", "0" * 64).stderr

    (copy / "reports/.DS_Store").touch()
    browsed = verify(copy, "--public-key", key)
    assert (browsed.exit_code, "reports/.DS_Store is not part of the evidence" in browsed.stderr) == (0, True)

    with (copy / "disk.img").open("wb") as sparse:
        sparse.truncate(1 << 40)
    assert "disk.img was added" in verify(copy).stderr
    (copy / "disk.img").unlink()

    (copy / "reports/b.json").unlink()
    incomplete = verify(copy)
    assert (incomplete.exit_code, "reports/b.json is missing" in incomplete.stderr) == (1, True)


@pytest.mark.e2e
async def test_results_of_backup_verify_are_in_the_evidence(api: ManagedNode, tmp_path: Path) -> None:
    destination = tmp_path / "backups"
    async with open_archive(str(destination), "", create=True) as archive:
        source = BackupSource(api.services.config, api.services.state, api.node.blobs, api.services.cluster)
        scope = BackupScope(("eu",), without_secrets=True)
        created = await create_backup(source, archive, lambda *_: None, kinds=KIND_CATALOG, scope=scope)

    assert (await run_command(api, "backup", "verify", destination)).exit_code == 0
    next(path for path in (destination / "objects").rglob("*") if path.is_file()).unlink()
    assert (await run_command(api, "backup", "verify", destination)).exit_code == 1

    files = await files_of(api)
    results = [(backup.backup, backup.problem) for backup in verify_files(files, []).evidence.verified_backups]
    assert results == [(created.manifest.id, "damaged or missing files: 1"), (created.manifest.id, "")]
    assert created.manifest.id.encode() in files["index.html"]

    (destination / "backups" / created.manifest.id).write_bytes(b"")
    for path in (destination, tmp_path / "missing"):
        assert (await run_command(api, "backup", "verify", path)).exit_code == 1
    newest = verify_files(await files_of(api), []).evidence.verified_backups[:2]
    assert [(backup.backup, bool(backup.problem)) for backup in newest] == [
        ("unknown", True),
        (created.manifest.id, True),
    ]
