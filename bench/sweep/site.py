"""A filled node with its clients, and the steps that the sweep measures on it."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from click.testing import CliRunner

from bench.harness.console_pages import log_in, record_drill
from bench.harness.load import LoadFailed
from bench.sweep import dataset
from chaos.harness import access, oci, procfs
from chaos.harness.node import NodeProcess
from consensus.system import clock
from node.cli.main import cli

SETTINGS = {
    **access.RBAC,
    "node.region": dataset.REGION,
    "node.gateways": 1,
    "auth.token_seconds": 3600,
    "telemetry.access_log": False,
}
# `meridian doctor` would probe a proxy of this machine.
NO_PROXIES = {name: "" for name in os.environ if name.lower().endswith("_proxy")}
IDLE_SHARE = 0.05  # Of one core.


class Step(NamedTuple):
    """One use of an operation. `run` returns the result, and raises LoadFailed if the operation fails.

    `operation` starts with the interface, as in "api list_tags". `variant` tells its steps apart.
    """

    operation: str
    run: Callable[[], bytes]
    variant: str = ""

    @property
    def name(self) -> str:
        """The name in the results."""
        return f"{self.operation} ({self.variant})" if self.variant else self.operation


Scenario = Sequence[Step]  # Steps that run in order, and can then run again.


@dataclass
class Site:
    """A running node. `maintainer` leads the project of the dataset, and `last` is the last response of a step."""

    node: NodeProcess
    size: dataset.Size
    admin: httpx.Client
    maintainer: httpx.Client
    drill: str = ""
    last: Any = None
    serials: Iterator[int] = field(default_factory=count)
    pids: Sequence[int] = ()

    def manifest(self, tag: str) -> httpx.Response:
        """Pull a manifest of the repository APP."""
        return checked(oci.send(self.admin, oci.get_manifest(dataset.APP, tag)))

    def digest(self, tag: str) -> str:
        """Return the digest of a tag in the repository APP."""
        return str(self.manifest(tag).headers["docker-content-digest"])

    def run_command(self, *arguments: str, statuses: Sequence[int] = (0,)) -> bytes:
        """Run a command of the CLI in this process, so that the start of Python hides no growth."""
        environment = dict.fromkeys(name for name in os.environ if name.startswith("MERIDIAN_"))
        environment |= NO_PROXIES | {"MERIDIAN_CONFIG": str(self.node.config_file), "XDG_CONFIG_HOME": os.devnull}
        result = CliRunner().invoke(cli, arguments, env=environment, prog_name="meridian")
        has_crashed = result.exception and not isinstance(result.exception, SystemExit)
        if has_crashed or result.exit_code not in statuses:
            raise LoadFailed(f"exit status {result.exit_code}: {result.exception!r}: {result.output[-300:]}")
        return result.stdout_bytes

    def cpu_seconds(self) -> float:
        """Return the CPU time of the node's processes, and of their children that have ended."""
        own = sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids)  # As in clock_getcpuclockid(3).
        return own + sum(map(procfs.children_cpu_seconds, self.pids))

    def settle(self, idle_seconds: float, max_seconds: float) -> None:
        """Wait until the node has been idle for some time, so that its background jobs count for no operation."""
        deadline = clock.monotonic() + max_seconds
        while clock.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(idle_seconds)
            if self.cpu_seconds() - before < IDLE_SHARE * idle_seconds:
                return


def checked(response: httpx.Response) -> httpx.Response:
    """Return a response, or raise LoadFailed if it is an error."""
    if response.is_error:
        raise LoadFailed(f"status {response.status_code}: {response.text[:300]}")
    return response


@contextmanager
def filled_site(directory: Path, size: dataset.Size) -> Iterator[Site]:
    """Start a node, and yield it once it has the dataset and has matched the advisories."""
    node = NodeProcess(directory, SETTINGS, environment=NO_PROXIES)
    with ExitStack() as stack:
        stack.callback(node.kill)
        node.start_and_wait()
        asyncio.run(node.wait_ready())  # Projects need the current cluster version.
        dataset.fill_node(node, size)
        node.start_and_wait()

        site = Site(node, size, stack.enter_context(node.client()), stack.enter_context(node.client()))
        site.pids = [pid for pid in node.pids() if procfs.command_line(pid).startswith(b"meridian")]
        site.drill = record_drill(node)
        for client, role, scope in ((site.admin, "admin", "**"), (site.maintainer, "maintainer", "ci/**")):
            log_in(client, *access.create_user(node, role, role, [scope]))
            client.headers["authorization"] = f"Bearer {client.cookies['meridian_access']}"

        dataset.write_advisories(directory / "all.zip", size)
        site.run_command("advisories", "import", str(directory / "all.zip"))
        while (matching := access.call(node, "GET", "/advisories")["matching"]) == "running":
            time.sleep(0.2)
        if matching != "done":
            raise LoadFailed(f"the advisories were not matched: {node.log_tail()}")

        # A node does this every minute. Until then, each signature of the events verifies all those of the fill.
        access.call(node, "POST", "/audit/checkpoints")
        site.settle(0.5, max_seconds=30)
        yield site
