"""The checks of the healed cluster, and the restore of its last backup. Each function raises Stalled."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from functools import partial

from chaos.checkers.finding import Finding
from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.system import scenario
from chaos.system.client import Reply, SystemClient
from chaos.system.cluster import SystemCluster
from chaos.system.content import blobs_of
from chaos.system.external import UPSTREAM_REPOSITORY, ExternalSystems
from chaos.system.history import Call
from chaos.system.model import Model, State
from chaos.system.monitor import check_log_line
from chaos.system.recorder import PATIENCE_SECONDS, Stalled, eventually
from chaos.system.scenario import APP, CACHE, MEMBERS, PRODUCTION, VAULT
from chaos.system.validation import Replay, webhook_cursors
from node.features.operations.backup.archive import open_archive

_BACKUP_LOCK_SECONDS = 600  # A backup waits this long for the lock of a leader that was killed while pruning.
_STORED_REPOSITORIES = tuple(repository for repository in scenario.REPOSITORIES if repository != CACHE)


async def take_last_backup(cluster: SystemCluster, client: SystemClient) -> int:
    """Make the schedule take a complete backup while the clients are running, and return its log index."""
    await eventually("the events", client.read_events)
    acknowledged_index = client.recorder.history.events[-1].index
    schedule = scenario.backup_schedule(cluster.backups, interval_seconds=86400)
    await client.manage("/apply", {"resources": [schedule]})
    stored = await client.manage(f"/resources/BackupSchedule/{schedule['name']}")

    async def new_status() -> scenario.Json | None:
        statuses = (await client.manage("/backup-schedules"))["schedules"]
        (status,) = (status for status in statuses if status["name"] == schedule["name"])
        return status if status["version"] == stored["version"] else None

    status = await eventually("the last backup", new_status, PATIENCE_SECONDS + _BACKUP_LOCK_SECONDS)
    if status["error"]:
        raise Stalled(f"the last backup failed: {status['error']}")
    async with open_archive(schedule["spec"]["destination"], scenario.BACKUP_PASSPHRASE) as archive:
        index = (await archive.manifest(status["backup"])).index
    if index < acknowledged_index:
        client.recorder.report(Finding("restore", status["backup"], f"it lacks log entry {acknowledged_index}"))
    return index


async def check_convergence(client: SystemClient, external: ExternalSystems) -> None:
    """Check that the background work ends, that every member serves every tag, and that all have the same state."""
    for tag, digest in external.tags[UPSTREAM_REPOSITORY].items():
        await eventually(f"the cache to follow the tag {tag}", partial(_is_cached, client, tag, digest))

    unfinished: list[str] = []

    async def has_finished() -> bool:
        await eventually("the events", client.read_events)
        unfinished[:] = _unfinished_work(client, external)
        return not unfinished

    try:
        await eventually("the background work", has_finished)
    except Stalled as error:
        client.recorder.report(Finding("stalled", str(error), "; ".join(unfinished)))

    async with asyncio.TaskGroup() as group:
        for member in MEMBERS:
            group.create_task(_pull_everything(client, member))
    await _compare_members(client)


async def _is_cached(client: SystemClient, tag: str, digest: str) -> bool:
    calls = await client.pull(CACHE, tag)
    return calls[0].result == digest and all(call.is_ok for call in calls)


def _unfinished_work(client: SystemClient, external: ExternalSystems) -> list[str]:
    history = client.recorder.history
    replay = Replay(history)
    state = replay.states[-1]
    unfinished = [f"retention in {repository}" for repository in state.repositories if state.expired_tags(repository)]
    for webhook, cursors in history.deliveries.items():
        if set(cursors) != set(webhook_cursors(history, webhook)):
            unfinished.append(f"the webhook {webhook}")

    signed = {tag: digest for tag, digest in state.tags(PRODUCTION).items() if digest in replay.model.signed}
    for repository, tags in {APP: state.tags(APP), PRODUCTION: signed, VAULT: {}}.items():
        if difference := external.tags[repository].items() ^ tags.items():
            unfinished.append(f"the mirror of {repository}, which differs in {sorted(difference)}")
    return unfinished


async def _pull_everything(client: SystemClient, member: str) -> None:
    """Get a definite and current response for every tag and blob. The validation judges those responses."""

    async def pull_all(repository: str) -> bool:
        listing = await client.list_tags(repository, member=member)
        calls = [listing]
        for tag in listing.result.split():
            calls += await client.pull(repository, tag, member=member)
        return not any(call.is_unknown or call.stale is not None for call in calls)

    for repository in _STORED_REPOSITORIES:
        await eventually(f"{member} to serve all of {repository}", partial(pull_all, repository))


async def _compare_members(client: SystemClient) -> None:
    started = await client.manage("/cluster/check", {})

    async def all_hashes() -> set[str] | None:
        check = await client.manage(f"/cluster/check?index={started['index']}")
        hashes = [member["hash"] for member in check["members"] if member["hash"]]
        return set(hashes) if len(hashes) == len(MEMBERS) else None

    hashes = await eventually("the state hashes of all members", all_hashes)
    if len(hashes) > 1:
        client.recorder.report(Finding("diverged", f"log entry {started['index']}", str(hashes)))


async def check_restore(cluster: SystemCluster, client: SystemClient, log_index: int) -> None:
    """Restore the newest backup to a new node, and compare that node with the model's state at `log_index`."""
    settings = {**cluster.access_settings, "node.region": "eu", "node.gateways": 1}
    node = NodeProcess(cluster.directory / "restored", settings, prefix=KILL_ON_PARENT_EXIT)
    command = [sys.executable, "-m", "node.cli", "backup", "restore", str(cluster.backups / scenario.REGULAR_BACKUPS)]
    command += ["--config", str(node.config_file), "--allow-missing"]  # The schedule leaves the blobs of VAULT out.
    environment = {**os.environ, "MERIDIAN_PASSPHRASE": scenario.BACKUP_PASSPHRASE}
    result = await asyncio.to_thread(
        subprocess.run, command, env=environment, capture_output=True, text=True, check=False, timeout=PATIENCE_SECONDS
    )
    if result.returncode:
        raise Stalled(f"the restore failed: {result.stdout}{result.stderr}")

    replay = Replay(client.recorder.history)
    restored = _RestoredNode(client, f"https://{node.address}", replay.model, replay.state_at(log_index))
    node.start()
    try:
        await node.wait_ready(PATIENCE_SECONDS)
        await restored.compare()
    finally:
        node.kill()
    for line in node.log_file.read_text().splitlines():
        if finding := check_log_line("the restored node", line, ()):
            client.recorder.report(finding)


@dataclass(frozen=True, slots=True)
class _RestoredNode:
    client: SystemClient
    origin: str
    model: Model
    state: State

    async def compare(self) -> None:
        for repository in scenario.REPOSITORIES:
            reply = await self._get(oci.list_tags(repository))
            listed = set(json.loads(reply.body).get("tags", ())) if reply.status else set()
            expired = set(self.state.expired_tags(repository))  # The restored policy may have removed these already.
            expected = self.state.tags(repository).keys() - expired
            if listed - expired != expected:
                self._report(repository, f"it has the tags {sorted(listed)}, and not {sorted(expected)}")
            for tag in expected:
                await self._compare_image(Call("pull", repository, tag, account=scenario.ADMIN))
        for account in (scenario.GUEST, *scenario.PROJECTS):
            await self._compare_image(Call("pull", scenario.BASE, scenario.FIXED_TAG, account=account))

    async def _compare_image(self, call: Call) -> None:
        name = f"{call.repository}:{call.tag}"
        reply = await self._get(oci.get_manifest(call.repository, call.tag), call.account)
        call.status = reply.status
        call.result = digest_of(reply.body)
        if not self.model.allows(self.state, call):
            self._report(name, f"the model does not allow {call}: {reply.body!r}")
        if not call.is_ok or call.repository == VAULT:
            return

        for digest in blobs_of(reply.body):
            blob = await self._get(oci.get_blob(call.repository, digest))
            if digest_of(blob.body) != digest:
                self._report(name, f"its blob {digest} is missing or wrong (status {blob.status})")
        self.client.recorder.effects["restored image"] += 1

    async def _get(self, request: oci.Request, account: str = scenario.ADMIN) -> Reply:
        headers = {"authorization": self.client.credentials[account][0], "cache-control": "only-if-cached"}
        return await self.client.send(self.origin, request.with_headers(headers))

    def _report(self, subject: str, detail: str) -> None:
        self.client.recorder.report(Finding("restore", subject, detail))
