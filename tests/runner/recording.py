"""The pytest plugins behind the options `--record` and `--resume`."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.runner.results import Result, Selection, append_result, describe_checkout, read_results

CHECKOUT_POLL_SECONDS = 10
FAILURES_FILE = "failures.txt"


def register_plugins(config: pytest.Config, configuration: str) -> None:
    """Register the plugins that the options ask for, in the main process or in a worker of xdist."""
    state = config.getoption("--record")
    selection_file = config.getoption("--resume")
    if selection_file and not state:
        raise pytest.UsageError("--resume needs --record")
    if not state:
        return

    if hasattr(config, "workerinput"):
        passed = config.workerinput.get("passed_tests", set())
    else:
        state.mkdir(parents=True, exist_ok=True)
        config.pluginmanager.register(RecordPlugin(state, configuration, config.rootpath))
        passed = {test for test, results in read_results(state, configuration).items() if results[-1].passed}
    if selection_file:
        config.pluginmanager.register(ResumePlugin(selection_file, configuration, passed))


class RecordPlugin:
    """Records each test as soon as it has finished. A skip or an error in a fixture is recorded as a failure."""

    def __init__(self, state: Path, configuration: str, root: Path) -> None:
        self._state = state
        self._configuration = configuration
        self._root = root
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._commits = [describe_checkout(root)]
        self._polled_at = time.monotonic()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if not report.passed:
            self._save_failure(report)
        if report.when in ("setup", "call"):
            return

        phases = self._reports.pop(report.nodeid)
        passed = [phase.when for phase in phases if phase.passed] == ["setup", "call", "teardown"]
        seconds = round(sum(phase.duration for phase in phases), 2)
        append_result(self._state, Result(report.nodeid, self._configuration, passed, self._commit(), seconds))

    def _save_failure(self, report: pytest.TestReport) -> None:
        """Keep the report now, because pytest prints it only at the end of a tier, and not at all after a kill."""
        sections = [f"--- {title}\n{content}" for title, content in report.sections]
        lines = [f"=== {report.nodeid} on {self._commit()}", report.longreprtext, *sections]
        with (self._state / FAILURES_FILE).open("a", errors="replace") as failures:
            print(*lines, sep="\n", file=failures)

    def _commit(self) -> str:
        """Name the code under test. If the checkout changes during a run, the tests use a mixture of commits."""
        if time.monotonic() - self._polled_at > CHECKOUT_POLL_SECONDS:
            self._polled_at = time.monotonic()
            current = describe_checkout(self._root)
            if current not in self._commits:
                self._commits.append(current)
        return "+".join(self._commits)


class ResumePlugin:
    """Writes the selected tests to a file, and then deselects those that have passed."""

    def __init__(self, selection_file: Path, configuration: str, passed: set[str]) -> None:
        self._selection_file = selection_file
        self._configuration = configuration
        self._passed = passed

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """Send every worker the same set, because xdist requires that they all collect the same tests."""
        node.workerinput["passed_tests"] = self._passed

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
        yield
        if not hasattr(config, "workerinput") or config.workerinput["workerid"] == "gw0":
            selection = Selection(self._configuration, [item.nodeid for item in items])
            self._selection_file.write_bytes(msgspec.json.encode(selection))

        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """It is not an error that no test is left to run."""
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
