"""The turns that shares take to read this member's state."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

from consensus.proposer import current_actor
from consensus.state.commands.base import Actor
from node.cluster.this_member import ThisMember
from tests.support.consensus.state_node import create_state
from tests.support.waiting import until


async def test_read_does_not_wait_for_a_report_on_another_executor(tmp_path: Path) -> None:
    create_state(tmp_path, "cluster")
    member = ThisMember("eu-1", "eu", state=tmp_path, blobs=Mock(), replicator=None)
    current_actor.set(Actor("robot:ci", share="project:team"))
    may_finish = threading.Event()

    with ThreadPoolExecutor(1) as reports:
        report = asyncio.create_task(member.read_local(lambda _: may_finish.wait(), reports))
        pull = asyncio.create_task(member.read_local(lambda txn: txn.applied))
        try:
            await until(pull.done)
        finally:
            may_finish.set()
            await asyncio.gather(report, pull)
