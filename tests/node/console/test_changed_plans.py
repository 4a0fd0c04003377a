"""A confirmation is asked for again if its consequences have changed."""

from __future__ import annotations

import pytest

from tests.support.access import SecuredNode
from tests.support.console.client import Browser, Document, invalid_inputs
from tests.support.lifecycle.retention import Repo


@pytest.mark.parametrize(
    ("path", "button", "fields", "confirmation"),
    [
        ("/ui/images/team/app@{digest}?tab=manage", "Delete image", {}, "Delete"),
        ("/ui/repositories/-/settings/team/app", "Delete repository", {}, "Delete"),
        ("/ui/policies", "Review the purge", {"digest": "{digest}"}, "Purge"),
    ],
)
async def test_deletion_asks_again_for_a_new_tag(
    secured: SecuredNode, admin: Browser, path, button, fields, confirmation
):
    repo = Repo(secured.admin)
    digest = await repo.image("old")
    fields = {name: value.format(digest=digest) for name, value in fields.items()}
    question = await admin.submit(path.format(digest=digest), button, **fields)
    await repo.push_again(digest, "prod")

    again = await admin.submit(question, confirmation)
    assert "Something has changed" in Document(again).text
    assert await repo.tags() == {"old": digest, "prod": digest}

    await admin.submit(again, confirmation)
    assert await repo.manifests() == set()


async def test_promotion_asks_again_before_it_replaces_another_image(secured: SecuredNode, admin: Browser) -> None:
    repo = Repo(secured.admin)
    source, _ = await repo.images("v1", "prod")
    question = await admin.submit("/ui/images/team/app:v1?tab=manage", "Promote", target=":prod")
    newer = await repo.image("prod")

    again = await admin.submit(question, "Promote")
    assert newer[7:19] in Document(again).text
    assert (await repo.tags())["prod"] == newer

    await admin.submit(again, "Promote")
    assert (await repo.tags())["prod"] == source


async def test_mistakes_in_converted_values_mark_their_inputs(secured: SecuredNode, admin: Browser) -> None:
    await Repo(secured.admin).image("v1")
    mistakes = [
        ("/ui/images/team/app:v1?tab=manage", "Pin", "days", "0"),
        ("/ui/images/team/app:v1?tab=manage", "Pin", "days", "a week"),
        ("/ui/repositories/-/settings/team/app", "Rename", "target", "team/App"),
    ]
    for path, button, name, value in mistakes:
        assert invalid_inputs(await admin.submit(path, button, **{name: value})) == [name]
    assert invalid_inputs(await admin.submit("/ui/access", "Create", name="laptop", days="0")) == ["days"]
