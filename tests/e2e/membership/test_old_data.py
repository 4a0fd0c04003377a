"""A data directory from before the initial cluster version is refused until it is converted, and stays as it is."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.cli import fails, meridian
from tests.support.nodes import exit_reason, running_node

ADVICE = "run `meridian admin convert`"


def write_files(directory: Path, files: dict[str, str]) -> None:
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)


def directory_contents(directory: Path) -> dict[Path, bytes | None]:
    """Return the content of every file below a directory, and None for every subdirectory."""
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def write_old_data(data_dir: Path, data_format: int) -> None:
    """Imitate a crashed node. Opening its state or its log would recover, truncate or delete these files."""
    files = {
        "identity": json.dumps({"format": data_format}),
        "state/CURRENT": "db-2.sqlite\n",
        "state/db-1.sqlite": "a replaced generation",
        "state/db-2.sqlite": "the database",
        "state/db-2.sqlite-wal": "commits without a checkpoint",
        "wal/00000000000000000001.log": "a torn entry",
    }
    write_files(data_dir, files)


@pytest.mark.parametrize("data_format", [1, 2], ids=["standalone node", "cluster member"])
def test_node_refuses_an_old_data_directory(tmp_path: Path, data_format: int) -> None:
    with running_node(tmp_path, gateways=1, start=False) as node:
        write_old_data(node.data_dir, data_format)
        before = directory_contents(node.data_dir)

        node.start()

        assert ADVICE in exit_reason(node)
        assert directory_contents(node.data_dir) == before


def test_offline_command_refuses_an_old_data_directory(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1, start=False) as node:
        write_old_data(node.data_dir, data_format=1)
        before = directory_contents(node.data_dir)

        variables = {"MERIDIAN_CLUSTER_ADDRESS": "127.0.0.1", "MERIDIAN_SUPERVISOR_CREATE_WAIT_SECONDS": "0"}
        error = fails(node.directory, 1, "cluster", "create", **variables)

        assert ADVICE in error
        assert directory_contents(node.data_dir) == before


def test_doctor_reports_an_old_data_directory(tmp_path: Path) -> None:
    with running_node(tmp_path, gateways=1, start=False) as node:
        write_old_data(node.data_dir, data_format=1)

        result = meridian("doctor", cwd=node.directory)

        assert result.returncode == 1
        assert ADVICE in result.stdout


def test_restore_leaves_an_old_destination_without_a_backup_as_it_is(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    write_files(backup, {"meridian-backup.json": '{"format": 1}', "locks/create-1": ""})
    before = directory_contents(backup)

    with running_node(tmp_path / "node", gateways=1, start=False) as node:
        assert "has no finished backup" in fails(node.directory, 1, "backup", "restore", str(backup))
    assert directory_contents(backup) == before
