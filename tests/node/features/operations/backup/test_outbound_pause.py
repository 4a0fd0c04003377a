"""A restored cluster writes nothing elsewhere until an operator resumes that."""

import json
from contextlib import aclosing, closing
from dataclasses import replace

import pytest

from consensus.state.commands.resources import WriteResources
from consensus.state.read.view import StateReader
from consensus.system.tasks import in_background
from node.cluster.outbound_pause import OUTBOUND_PAUSES, PAUSE_NAME, OutboundPause, pausing_backup
from node.features.external.mirrors import conflicts
from node.features.loaded import CONTROLLERS
from node.management import controllers
from node.metadata.watch import StateWatch
from tests.support.gateway.audit import run_command
from tests.support.gateway.controllers import LEADING, FakeMetadata, controller_context
from tests.support.gateway.node import serving
from tests.support.management import document, managed_node
from tests.support.security.images import image_of
from tests.support.security.node import ScanningNode
from tests.support.waiting import until

# Every controller is in one of these. One that only reads from other systems does not write elsewhere.
WRITE_ELSEWHERE = ["audit-event-export", "audit-file-export", "backup", "drill-schedule", "mirrors", "webhooks"]
STAY_INSIDE = [
    "address",
    "advisory-matching",
    "advisory-sources",
    "anomalies",
    "audit-checkpoints",
    "audit-expiry",
    "backup-report",
    "blob-report",
    "blob-safety",
    "ca-rotation",
    "contacts",
    "drain",
    "drill-report",
    "drill-timeout",
    "expiring-keys",
    "external-users",
    "fault-expiry",
    "first-admin",
    "gc",
    "history",
    "image-replicated",
    "key-replacement",
    "key-uses",
    "member-removal",
    "pulls",
    "quotas",
    "rejoin",
    "removal-proof",
    "residency",
    "retention",
    "scan-planner",
    "scan-summaries",
    "scanner",
    "scrub",
    "signing-key",
    "state-check",
    "store-gc",
    "store-outages",
    "store-publisher",
    "upgrade",
    "usage",
    "usage-history",
    "usage-metrics",
    "warming",
    "write-intents",
    "member-signing-key",
    "hash-comparison",
    "certificate-renewal",
]


async def pause(node):
    await node.services.proposer.propose(WriteResources((OUTBOUND_PAUSES.write(PAUSE_NAME, OutboundPause("b-1")),)))


@pytest.mark.parametrize("resumes", [False, True])
async def test_restore_pauses_unless_it_is_told_not_to(registry, resumes):
    await registry.create()
    restored = await registry.restore(resumes_outbound=resumes)
    with closing(StateReader(registry.root / "new/state")) as state:
        assert state.read_blocking(pausing_backup) == ("" if resumes else restored.manifest.id)


async def test_only_the_controllers_that_write_elsewhere_wait_for_the_operator(tmp_path):
    assert sorted(controller.name for controller in CONTROLLERS) == sorted(WRITE_ELSEWHERE + STAY_INSIDE)
    started = set()

    async def run(context):
        started.add(context.name)

    async with managed_node(tmp_path) as node:
        await pause(node)
        metadata = FakeMetadata(LEADING)
        watch = StateWatch(metadata, node.services.config.data / "state", 0.001)
        context = replace(controller_context(node), metadata=metadata, state_watch=watch)
        stand_ins = [replace(controller, run=run, members_only=False) for controller in CONTROLLERS]
        async with aclosing(watch), in_background(controllers.run_controllers(stand_ins, context)):
            await until(lambda: started >= set(STAY_INSIDE))
            assert started == set(STAY_INSIDE)
            (await node.client.delete("/outbound-pause")).raise_for_status()
            watch.wake_all()
            await until(lambda: started >= set(WRITE_ELSEWHERE))


async def test_command_lists_the_tags_that_a_mirror_would_move_back_and_asks(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(conflicts, "COMPARED_TAGS", 2)
    async with (
        managed_node(tmp_path_factory.mktemp("restored"), outbound={"allowed_networks": ["127.0.0.0/8"]}) as restored,
        managed_node(tmp_path_factory.mktemp("target")) as target,
        serving(target.node) as port,
    ):
        old, new = image_of(b"old"), image_of(b"new")
        for repository, tag, in_target in (("a", "v1", old), ("a", "v2", None), ("a", "v3", old), ("b", "prod", new)):
            await ScanningNode(restored).push(repository, old, tag)
            if in_target:
                await ScanningNode(target).push(repository, in_target, tag)
        await restored.apply(document("Mirror", "cloud", {"url": f"http://127.0.0.1:{port}", "repositories": ["**"]}))
        await pause(restored)

        (mirror,) = await restored.items("/mirrors")
        assert (mirror["state"], "resume-outbound" in mirror["error"]) == ("paused", True)
        assert "resume-outbound" in (await run_command(restored, "doctor")).stdout

        unconfirmed = await run_command(restored, "admin", "resume-outbound")
        assert (unconfirmed.exit_code, "b:prod" in unconfirmed.stdout) == (2, True), unconfirmed.output
        confirmed = await run_command(restored, "admin", "resume-outbound", "--yes", "--json")
        moved_back = {"mirror": "cloud", "image": "b:prod", "from": new.digest, "to": old.digest}
        assert json.loads(confirmed.stdout) == {"backup": "b-1", "resumed": True, "conflicts": [moved_back]}
        assert (await run_command(restored, "admin", "resume-outbound")).stdout == "nothing is paused\n"
