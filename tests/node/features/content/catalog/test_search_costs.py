"""A page of tags or repositories does not read all the others."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from node.access import UNRESTRICTED
from node.features.content.catalog import search
from node.features.content.catalog.api import _next_granted
from tests.support.management import managed_node
from tests.support.work.steps import sql_steps


@pytest.mark.parametrize(
    ("after", "following"),
    [("", "ci"), ("ci", "ci-x/a"), ("ci/a", "ci/b"), ("ci0", "team"), ("dev/a", "team"), ("team0/a", None)],
)
def test_a_list_skips_the_projects_without_a_grant(after: str, following: str | None) -> None:
    names = ["a/b", "chz/a", "ci", "ci-x/a", "ci/a", "ci/b", "ci0", "dev/a", "dev/b", "team", "team/a", "team0/a", "z"]
    start = _next_granted({"ci", "ci-x", "team"}, after)
    assert (None if start is None else min(name for name in names if name > start)) == following
    assert _next_granted({"*", "ci"}, after) == after


async def test_a_page_of_tags_costs_the_same_wherever_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "REPOSITORIES_PER_READ", 2)
    async with managed_node(tmp_path) as api:

        async def steps(after: str) -> int:
            query = search.SearchQuery(after=after, limit=2)
            return await api.services.read(partial(sql_steps, partial(search._find_tags, UNRESTRICTED, query)))

        tags = [f"{repository}:v{number}" for repository in ("a", "a-b", "a/b") for number in (1, 2)]
        for tag in tags:
            await api.node.push_image(*tag.split(":"))
        found = await api.items("/search/tags", limit=3)
        assert [f"{match['repository']}:{match['tag']['name']}" for match in found] == tags
        few = await steps("")

        manifest = await api.node.client.get("/v2/a/manifests/v1")
        path = f"/v2/a/manifests/{manifest.headers['docker-content-digest']}"
        for group in range(5):
            more = {"tag": [f"w{group}{number}" for number in range(10)]}
            headers = {"content-type": manifest.headers["content-type"]}
            (await api.node.client.put(path, params=more, content=manifest.content, headers=headers)).raise_for_status()
        assert max(await steps(""), await steps("a:w40")) < 1.2 * few
