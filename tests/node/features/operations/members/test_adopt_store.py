"""The command `meridian admin adopt-store`."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from node.features.operations.members.cli.recovery import adopt_store
from node.runtime.identity import ADOPT_STORE_FILE, STORE_REFUSAL_FILE


def test_adoption_can_be_repeated_until_the_node_has_recorded_it(tmp_path: Path) -> None:
    config_file = tmp_path / "meridian.toml"
    config_file.write_text(f'[node]\ndata_dir = "{tmp_path}"\n')
    arguments = ["--config", str(config_file), "--yes"]
    assert "nothing to adopt" in CliRunner().invoke(adopt_store, arguments).output

    (tmp_path / STORE_REFUSAL_FILE).touch()
    assert CliRunner().invoke(adopt_store, arguments).exit_code == 0
    (tmp_path / STORE_REFUSAL_FILE).unlink()  # The node has accepted the store, whose bucket does not respond.
    assert CliRunner().invoke(adopt_store, arguments).exit_code == 0
    assert (tmp_path / ADOPT_STORE_FILE).exists()
