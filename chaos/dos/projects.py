"""Runs a hostile project against a cluster of three regions, and checks that another project keeps working."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path
from time import monotonic

from chaos.dos import hostile, victim
from chaos.dos.accounts import AccountClient, api, apply, put_index, resource
from chaos.harness import access, oci
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import build_index
from chaos.harness.node import PRODUCTION_SETTINGS, Settings

NAME = "hostile project"
TARGET_RATIO = 3.0
# The defaults, except that webhooks may reach the receiver on this machine.
SETTINGS: Settings = {
    **PRODUCTION_SETTINGS,
    **access.RBAC,
    "outbound.allowed_networks": ["127.0.0.1/32"],
    "outbound.allowed_networks_for_projects": ["127.0.0.1/32"],
}


@dataclass(frozen=True, slots=True)
class HostileProjectResult:
    """The other project's latencies without and with the attack, and the responses to each attack by status.

    `check_seconds` has the time that each further check took during the attack.
    """

    idle: victim.Latencies
    attacked: victim.Latencies
    check_seconds: dict[str, float]
    statuses: dict[str, Counter[int]]
    errors: tuple[str, ...]

    @property
    def passed(self) -> bool:
        """Whether all requests and checks succeeded. The latencies depend on the machine, and are only reported."""
        return not self.errors

    def __str__(self) -> str:
        lines = [f"{'PASS' if self.passed else 'FAIL'}: {NAME}"]
        for name, latencies in self.attacked.items():
            idle_ms = 1000 * _p95(self.idle[name])
            attacked_ms = 1000 * _p95(latencies)
            lines.append(
                f"  p95 of {len(latencies)} {name}: {attacked_ms:.1f} ms, which is {attacked_ms / idle_ms:.1f} times "
                f"the idle {idle_ms:.1f} ms (target: at most {TARGET_RATIO:g})"
            )
        lines += [f"  {name}: {seconds:.2f} s" for name, seconds in self.check_seconds.items()]
        for name, statuses in self.statuses.items():
            counts = (f"{count} got {status or 'no response'}" for status, count in sorted(statuses.items()))
            lines.append(f"  hostile {name}: {', '.join(counts)}")
        return "\n".join(lines)


def run_hostile_project(work_dir: Path, scale: float, seconds: float) -> HostileProjectResult:
    """Start a cluster in `work_dir`, and measure the other project for `seconds` without and then with the attack.

    Raises:
        NodeNotReady: the cluster did not start.
        UnexpectedStatus: a request failed before the attack began.
    """
    with (
        loopback_cluster(work_dir, settings=SETTINGS, relayed=()) as cluster,
        victim.WebhookReceiver().serving() as receiver,
    ):
        asyncio.run(cluster.start())
        return _attack_cluster(cluster, receiver, scale, seconds)


def _attack_cluster(
    cluster: ProcessCluster, receiver: victim.WebhookReceiver, scale: float, seconds: float
) -> HostileProjectResult:
    nodes = list(cluster.nodes.values())
    addresses = [node.address for node in nodes]
    administrator = AccountClient(addresses, access.create_robot(nodes[0], "administrator", "admin"))
    shared = {"url": f"{receiver.url}/shared", "repositories": [hostile.WEBHOOK_REPOSITORY, victim.REPOSITORY]}
    administrator.call(apply(resource("Webhook", "shared", {**shared, "tags": ["v1", "notify"]})))

    other = victim.VictimProject(_create_project(administrator, victim.PROJECT), receiver)
    other.prepare()
    attacker = _create_project(administrator, hostile.PROJECT)
    checks: dict[str, Callable[[], None]] = {
        "revocation by an administrator": _revocation(administrator, attacker, hostile.PROJECT),
        "revocation by the other project": _revocation(other.maintainer, other.maintainer, victim.PROJECT),
        "webhooks": other.check_webhooks,
        "admission of a signed image": other.check_signed_image,
        "rollback": other.check_rollback,
    }

    other.work(seconds / 10)  # This fills the caches of each gateway.
    idle = other.work(seconds)
    with hostile.attacking_from_another_process(attacker, scale, other.public_key) as statuses:
        attacked = other.work(seconds)
        check_seconds, errors = _run_checks(checks)

    errors += other.errors
    errors += [f"hostile {name} got a 5xx" for name, counts in statuses.items() if max(counts) >= 500]
    errors += [f"errors in the log of {name}" for name, node in cluster.nodes.items() if node.errors_logged()]
    return HostileProjectResult(idle, attacked, check_seconds, statuses, tuple(errors))


def _create_project(administrator: AccountClient, project: str) -> AccountClient:
    """Create a project, and return the client of its maintainer."""
    user = f"{project}-lead"
    password = f"the password of {user}"
    member = resource("RoleBinding", "lead", {"subjects": [f"user:{user}"], "role": "maintainer"}, project)
    administrator.call(apply(resource("Project", project, {}), resource("User", user, {})))
    administrator.call(apply(member))
    administrator.call(api("PUT", f"/users/{user}/password", password=password))
    return AccountClient(administrator.addresses, (user, password))


def _revocation(revoker: AccountClient, maintainer: AccountClient, project: str) -> Callable[[], None]:
    """Create a robot that can push, and return a check that revokes it."""
    robot = maintainer.create_robot(project, "leaked")
    push = put_index(f"{project}/leaked", build_index([]))
    robot.call(push)
    return partial(_revoke, revoker, project, robot, push)


def _revoke(revoker: AccountClient, project: str, robot: AccountClient, push: oci.Request) -> None:
    revoker.call(api("DELETE", "/resources/RoleBinding/leaked", project=project))
    for number in range(len(robot.addresses)):
        status, _ = robot.send(push, number)
        if status not in (401, 403):
            raise oci.UnexpectedStatus(f"the revoked robot's push returned {status}")


def _run_checks(checks: dict[str, Callable[[], None]]) -> tuple[dict[str, float], list[str]]:
    """Return the seconds that each check took, and the errors of those that failed."""
    seconds = {}
    errors = []
    for name, check in checks.items():
        started_at = monotonic()
        try:
            check()
        except (OSError, HTTPException) as error:
            errors.append(f"{name}: {error}")
        seconds[name] = monotonic() - started_at
    return seconds, errors


def _p95(seconds: list[float]) -> float:
    return sorted(seconds)[math.ceil(0.95 * len(seconds)) - 1]
