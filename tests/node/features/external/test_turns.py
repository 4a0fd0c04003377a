"""One project or client cannot take all copies of a mirror, or all jobs of an upstream."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from consensus.model.names import RepositoryName, Tag
from node.features.external.mirrors.plan import MirroredTag
from node.features.external.mirrors.sender import MirrorSender
from node.features.external.upstreams import jobs
from node.features.external.upstreams.messages import JobRequest
from tests.support.waiting import until


async def test_mirror_copies_the_tags_of_projects_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    sender = MirrorSender(Mock(), Mock(), Mock())
    names = ["flood/a", "flood/b", "flood/c", "quiet/a"]
    queue = dict.fromkeys(MirroredTag(RepositoryName(name), Tag("v1")) for name in names)
    copied = []

    async def copy(_: object, tag: MirroredTag) -> None:
        copied.append(tag.repository.value)

    monkeypatch.setattr(sender, "_copy", copy)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(sender._copy_queued(Mock(), queue))
        await until(lambda: not queue)
        task.cancel()
    assert "quiet/a" in copied[:2]
    assert [name for name in copied if name != "quiet/a"] == names[:3]


async def test_one_share_leaves_jobs_of_an_upstream_to_others(monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(jobs, "MAX_JOBS", 6)
    monkeypatch.setattr(jobs.UpstreamJobs, "_perform", hang)
    table = jobs.UpstreamJobs(Mock(config=Mock(data=Path())), Mock())
    route = Mock()

    def is_started(share: str, tag: str) -> bool:
        return table._find(route, JobRequest("manifest", "hub", "hub/app", tag, share=share)) is not None

    assert [is_started("project:flood", f"v{number}") for number in range(5)] == [True] * 4 + [False]
    assert is_started("project:quiet", "other")
    await table.close()
