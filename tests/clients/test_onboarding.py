"""A team's lead follows the guide "Onboard a team" in the CLI, after one command by an administrator."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner

from node.cli.main import cli
from tests.support.identity.onboarding import GUIDE, HOST, Company, Credentials
from tests.support.identity.onboarding import company as company
from tests.support.runbooks import Runbook, runbook
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@dataclass
class Shell:
    """Runs the guide's commands, by default with the saved login."""

    company: Company
    guide: Runbook

    def run(self, start: str, *, user: Credentials | None = None, stdin: str = "") -> str:
        url = f"http://{self.company.node.address}"
        variables = {"MERIDIAN_SERVER": url, "MERIDIAN_USERNAME": user[0], "MERIDIAN_PASSWORD": user[1]} if user else {}
        arguments = self.guide.arguments(start, {HOST: url})
        if ">" in arguments:
            arguments = arguments[: arguments.index(">")]

        result = CliRunner().invoke(cli, arguments, stdin, variables, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        assert "warning" not in result.output or start == "project usage"  # Counting began during this month.
        return result.output

    def new_key(self, start: str) -> Credentials:
        username, secret = re.findall(r"^(?:username|secret): +(\S+)", self.run(start), re.MULTILINE)
        return username, secret


@pytest.fixture(autouse=True)
def empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("MERIDIAN_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.chdir(tmp_path)


def set_up_access(shell: Shell, company: Company) -> Credentials:
    """Add the members, the robot and the CI identity, run the build, and return the robot's newest key."""
    shell.run("project add-member payments bob")
    shell.run("project add-member payments group:corp/payments")
    assert re.search(r"user:bob +writer", shell.run("project show"))

    company.build(shell.new_key("robot create ci")[1])
    robot = shell.new_key("robot rotate")
    assert len(shell.run("robot show").partition("Keys\n")[2].splitlines()) == 3
    assert [company.can_pull(client) for client in (company.users["bob"], robot, None)] == [True, True, False]

    Path("identity.yaml").write_text(company.blocks("yaml")[0])
    shell.run("apply -f identity.yaml")
    assert not company.can_pull(company.ci_job())
    shell.run("project add-member payments workload:payments/gitlab")
    assert company.can_pull(company.ci_job())
    return robot


def set_rules(shell: Shell, company: Company) -> None:
    Path("rules.yaml").write_text(company.blocks("yaml")[1])
    shell.run("apply -f rules.yaml")
    assert not company.can_delete_release()
    shell.run("retention run --dry-run")

    shell.run("webhook test")
    eventually(company.receiver.accepted)
    assert re.search(r"(?s)payments/deploy .* ok;", shell.run("get webhooks"))
    assert re.findall(r"ci-builds|previews", shell.run("get RetentionPolicy")) == ["ci-builds", "previews"]


def share_images(shell: Shell, company: Company) -> None:
    assert not company.can_pull(company.deployer)
    shell.run("project add-member payments robot:platform/deploy")
    assert company.can_pull(company.deployer)

    shell.run("project update payments --public")
    assert company.can_pull(None)
    shell.run("project update payments --private")
    assert not company.can_pull(None)


def run_pipeline(shell: Shell) -> None:
    """Apply the export as it is, and then only its retention policy."""
    pipeline = shell.new_key("robot create gitops")
    documents = shell.run("export").split("---\n")
    Path("payments.yaml").write_text("---\n".join(documents))
    assert set(shell.run("apply -f payments.yaml", user=pipeline).split()[1::2]) == {"unchanged"}

    Path("payments.yaml").write_text("---\n".join(text for text in documents if "kind: RetentionPolicy" in text))
    deleted = re.findall(r"(\S+) deleted", shell.run("apply -f payments.yaml", user=pipeline))
    assert deleted == ["TagRule/payments/releases", "Webhook/payments/deploy"]


def test_lead_follows_the_guide_alone(company: Company) -> None:
    with runbook(GUIDE) as guide:
        shell = Shell(company, guide)
        shell.run("project create", user=company.users["ada"])

        shell.run("login", stdin=company.users["carol"][1])
        robot = set_up_access(shell, company)
        set_rules(shell, company)
        share_images(shell, company)
        run_pipeline(shell)
        assert "payments" in shell.run("project usage")

        shell.run("project remove-member")
        shell.run("robot delete")
        assert [company.can_pull(client) for client in (company.users["bob"], robot)] == [False, False]
