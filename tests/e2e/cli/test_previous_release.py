"""The commands for resources and robots work against the previous release, which has no projects."""

from __future__ import annotations

import shlex
from pathlib import Path

from click.testing import CliRunner

from node.cli.main import cli
from tests.support.nodes import running_node
from tests.support.upgrade.old_build import extract_release
from tests.support.upgrade.previous_release import OLD_RELEASE, start_old

RULE = "{kind: ImmutabilityRule, name: releases, spec: {repositories: ['**']}}"


def test_commands_without_a_project_work(tmp_path: Path) -> None:
    with running_node(tmp_path / "node", gateways=1, start=False) as node:
        start_old(extract_release(OLD_RELEASE, tmp_path / "old"), node)

        def run(command: str, stdin: str = "") -> str:
            result = CliRunner().invoke(cli, [*shlex.split(command), "--config", str(node.config_file)], stdin)
            assert result.exit_code == 0, result.output
            return result.output

        assert run("apply -f -", RULE) == "ImmutabilityRule/releases created\n"
        assert "robot+ci" in run("robot create ci --role writer")
        for command in ("get", "get Robot", "get Robot ci", "robot list", "robot rotate ci", "robot keys ci"):
            run(command)
        assert set(run("apply -f - --prune", run("export")).split()[1::2]) == {"unchanged"}

        run("delete ImmutabilityRule releases")
        run("robot delete ci")
        assert run("export ImmutabilityRule Robot RoleBinding") == ""
