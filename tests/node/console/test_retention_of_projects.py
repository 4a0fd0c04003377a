"""The maintainers of projects see and undo their parts of retention runs."""

from __future__ import annotations

import httpx

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document
from tests.support.identity.project_resources import in_project, projects
from tests.support.lifecycle.retention import Repo, policy


def cancel_link(question: httpx.Response) -> str:
    (link,) = [values["href"] for tag, values in Document(question).elements if tag == "a" and "autofocus" in values]
    return link


async def fill(node: SecuredNode, *names: str) -> list[Repo]:
    """Create projects, from each of which a run removes one image."""
    await node.admin.apply(*projects(*names), policy(repositories=["**"], keep_last=1))
    repos = [Repo(node.admin, f"{name}/app") for name in names]
    for repo in repos:
        await repo.images("old", "new")
    return repos


async def test_maintainer_sees_and_undoes_their_part_of_every_run(secured: SecuredNode, admin: Browser) -> None:
    pay, shop, other = await fill(secured, "pay", "shop", "other")
    credentials = await secured.user("lead")
    for name in ("pay", "shop"):
        await secured.admin.client.put(f"/projects/{name}/members", json={"subject": "user:lead", "role": "maintainer"})
    lead = await Browser(secured).log_in(credentials)

    async def listed(**query: str) -> list[tuple[int, bool]]:
        response = await secured.call(credentials, "GET", "/retention/runs", **query)
        assert "other" not in response.text
        return [(run["tags"], run["undone"]) for run in response.json()["items"]]

    await pay.run()  # An administrator runs the policy in all three projects.
    assert await listed() == [(2, False)]

    question = await lead.submit("/ui/policies?project=pay", "Undo")
    assert cancel_link(question) == "/ui/policies?project=pay"
    assert (await lead.submit(question, "Undo")).headers["location"] == "/ui/policies?project=pay"
    assert [len(await repo.tags()) for repo in (pay, shop, other)] == [2, 1, 1]
    assert (await listed(project="pay"), await listed()) == ([(1, True)], [(2, False)])

    await lead.submit(await lead.submit("/ui/policies", "Undo"), "Undo")
    assert await listed() == [(2, True)]
    assert [run["undone"] for run in await secured.admin.items("/retention/runs")] == [False]
    await admin.submit(await admin.submit("/ui/policies?project=other", "Undo"), "Undo")
    assert [run["undone"] for run in await secured.admin.items("/retention/runs")] == [True]

    await lead.submit(await lead.submit("/ui/policies/preview", "Run now"), "Remove")  # This covers two projects.
    assert await listed() == [(2, False), (2, True)]
    assert "Removed 2 tags and 2 manifests" in Document(await lead.get("/ui/policies")).text


async def test_cancel_and_the_run_keep_the_filter(secured: SecuredNode, admin: Browser) -> None:
    pay, shop = await fill(secured, "pay", "shop")
    assert 'href="/ui/policies/preview?project=pay"' in (await admin.get("/ui/policies?project=pay")).text

    question = await admin.submit("/ui/policies/preview?project=pay", "Run now")
    assert cancel_link(question) == "/ui/policies/preview?project=pay&repositories=pay%2F%2A%2A"
    assert (await admin.submit(question, "Remove")).headers["location"] == "/ui/policies?project=pay"
    assert [len(await repo.tags()) for repo in (pay, shop)] == [1, 2]


async def test_dialog_names_the_rule_that_would_refuse_the_undo(secured: SecuredNode, admin: Browser) -> None:
    await fill(secured, "pay")
    await secured.admin.apply(in_project("pay", "TagRule", deny=["old"]))
    question = await admin.submit("/ui/policies/preview", "Run now")
    assert "refuses 1 tag, so it must change before an undo." in Document(question).text
