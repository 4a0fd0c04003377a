"""Tag rules, on every path that changes tags."""

from __future__ import annotations

from typing import Any

import pytest

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.manifests import MoveTags, TagMove
from node.registry import service
from tests.support.console.client import Browser, Document
from tests.support.gateway.node import error_code, image
from tests.support.management import Json, ManagedNode, document, problems


def immutable(**spec: Any) -> Json:
    return document("TagRule", "releases", {"repositories": ["team/**"], "immutable": ["v*"], **spec})


NAMING = document(
    "TagRule", "names", {"repositories": ["team/**"], "allow": ["ci-*"], "allow_versions": True, "deny": ["*-x"]}
)


async def test_glob_with_a_single_star_gets_a_warning(api: ManagedNode) -> None:
    (warning,) = (await api.apply(immutable(repositories=["team/*", "prod/**"])))["warnings"]
    assert "use team/** to include them" in warning
    assert not (await api.apply(NAMING))["warnings"]


@pytest.mark.parametrize("padding", [0, 300_000], ids=["small", "staged"])
async def test_push_to_an_immutable_tag_is_denied_unless_it_changes_nothing(api: ManagedNode, padding: int) -> None:
    await api.apply(immutable())
    first = await api.node.push_image("team/app", "v1", "first")
    assert await api.node.push_image("team/app", "v1", "first") == first
    response = await api.node.push_manifest("team/app", "v1", image(annotations={"a": "x" * padding}))
    assert (response.status_code, error_code(response)) == (403, "DENIED")
    (error,) = response.json()["errors"]
    assert error["detail"] == {"kind": "move", "rule": "releases", "repository": "team/app", "tag": "v1"}
    assert "TagRule releases forbids moving it" in error["message"]


async def test_media_type_of_an_immutable_tag_cannot_be_changed(api: ManagedNode) -> None:
    await api.apply(document("TagRule", "all", {"repositories": ["any/**"], "immutable": ["*"]}))
    content = b'{"a": 1}'
    pushed = await api.node.push_manifest("any/app", "v1", content, media_type="application/x-a")
    for reference, status in (("v1", 403), (pushed.headers["docker-content-digest"], 409)):
        assert (
            await api.node.push_manifest("any/app", reference, content, media_type="text/html")
        ).status_code == status
    assert (await api.node.client.get("/v2/any/app/manifests/v1")).headers["content-type"] == "application/x-a"


async def test_refused_name_shows_the_patterns(api: ManagedNode) -> None:
    await api.node.push_image("team/app", "old")
    await api.apply(NAMING)
    response = await api.node.push_manifest("team/app", "latest", image())
    assert (
        'names allows only "ci-*" or semantic versions such as v1.2.3, and denies "*-x".'
        in response.json()["errors"][0]["message"]
    )


async def test_deletion_is_refused_on_both_apis(api: ManagedNode) -> None:
    await api.apply(immutable())
    for reference in ("v1", await api.node.push_image("team/app", "v1")):
        assert (await api.node.client.delete(f"/v2/team/app/manifests/{reference}")).status_code == 403
        response = await api.client.delete(f"/images/team/app/manifests/{reference}")
        assert "releases forbids deleting" in problems(response, 409)[""]


@pytest.mark.parametrize("is_checked_first", [True, False], ids=["rule-exists", "rule-is-added-meanwhile"])
async def test_manifest_with_many_tags_and_a_protected_one_is_kept(
    api: ManagedNode, monkeypatch: pytest.MonkeyPatch, is_checked_first: bool
) -> None:
    async def skip_check(*_: object) -> None:
        pass

    monkeypatch.setattr(service, "MAX_TAGS_PER_DELETE", 3)
    digest = await api.node.push_image("team/app", "v1")
    moves = (TagMove(RepositoryName("team/app"), Tag(f"ci-{n}"), None, Digest.parse(digest)) for n in range(10))
    await api.node.proposer.propose(MoveTags(tuple(moves), "test"))
    await api.apply(immutable(immutable=["v*" if is_checked_first else "*"]))
    if not is_checked_first:
        monkeypatch.setattr(service, "check_tags_deletable", skip_check)
    assert (await api.node.client.delete(f"/v2/team/app/manifests/{digest}")).status_code == 403
    assert len(await api.items("/repositories/team/app/tags")) == 11


async def test_rollback_preview_shows_violations(api: ManagedNode) -> None:
    first = await api.node.push_image("team/app", "v1", "first")
    await api.node.push_image("team/app", "v1", "second")
    await api.apply(immutable(), NAMING)
    for tag, problem in (("v1", "releases forbids moving it"), ("new", 'names allows only "ci-*"')):
        request = {"repositories": "team/app", "tags": tag, "to": first}
        assert problem in (await api.post("/rollbacks", **request, dry_run=True))["changes"][0]["problem"]
        assert problem in problems(await api.client.post("/rollbacks", json=request), 409)[""]


async def test_rules_of_a_repository_and_of_a_tag(api: ManagedNode) -> None:
    await api.apply(immutable(allow_delete=True), NAMING, document("Quota", "team", {"max_tags": 5}))

    async def applied(repository: str, tag: str = "") -> tuple[list[str], list[str]]:
        result = await api.get(f"/repositories/{repository}/rules", tag=tag)
        return [each["name"] for each in result["rules"]], result["forbidden"]

    assert await applied("team/app") == (["names", "releases", "team"], [])
    assert await applied("team/app", "v1.0.0") == (["names", "releases", "team"], ["move"])
    assert await applied("team/app", "latest") == (["names", "team"], ["create", "move"])
    assert await applied("team/app", f"sha256-{'0' * 64}.sig") == (["team"], [])
    assert await applied("other") == ([], [])


async def test_console_lists_rules_and_marks_immutable_tags(api: ManagedNode) -> None:
    await api.apply(immutable(), NAMING)
    browser = Browser(api, "http://localhost")
    for tag, is_immutable in (("v1.0.0", True), ("ci-1", False)):
        await api.node.push_image("team/app", tag)
        text = Document(await browser.get(f"/ui/images/team/app:{tag}")).text
        text += Document(await browser.get(f"/ui/images/team/app:{tag}?tab=manage")).text
        assert ("Immutable" in text, "Delete tag" in text) == (is_immutable, not is_immutable)
    text = Document(await browser.get("/ui/policies/tags")).text
    assert all(each in text for each in ("releases", "v*", "ci-*", "semantic versions"))
