"""Grants name only accounts that exist: others are refused, and a deleted user's grants are removed."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from chaos.harness.access import binding
from consensus.state.commands.resources import ResourceWrite, WriteResources
from node.access import Action
from node.auth.providers.identity import ExternalIdentity
from tests.support.access import SecuredNode
from tests.support.identity.projects import in_project, new_key, project_with_lead
from tests.support.management import document


@pytest.mark.parametrize("path", ["/users?user=bob", "/resources/User/bob"])
async def test_a_later_user_of_the_same_name_inherits_nothing(secured: SecuredNode, path: str) -> None:
    lead = await project_with_lead(secured, "team")
    bob = await secured.user("bob")
    added = await secured.call(lead, "PUT", "/projects/team/members", subject="user:bob", role="maintainer")
    assert added.status_code == 200
    await secured.admin.apply(
        document("User", "bobby"),
        document("Group", "staff", {"members": ["user:bob", "user:bobby"]}),
        binding("staff", "group:staff", "reader", "shared/**"),
        binding("secret", "group:staff", "reader", "shared/secret", effect="deny"),
        binding("deny", "user:bob", "reader", "other", effect="deny"),
    )
    assert [await secured.pull(name, bob) for name in ("team/absent", "shared/absent")] == [404, 404]

    (await secured.admin.client.delete(path)).raise_for_status()
    bob = await secured.user("bob")
    assert [await secured.pull(name, bob) for name in ("team/absent", "shared/absent")] == [401, 401]
    assert (await secured.admin.get("/resources/Group/staff"))["spec"]["members"] == ["user:bobby"]
    assert (await secured.admin.get("/resources/RoleBinding/deny"))["spec"]["subjects"] == ["user:bob"]


@pytest.mark.parametrize("username", ["bob", "example\\bob"])
async def test_a_released_name_of_a_provider_has_no_grants(secured: SecuredNode, username: str) -> None:
    await secured.admin.apply(
        document("OidcProvider", "corp", {"issuer": "https://login.example", "client_id": "meridian"}),
        document("Project", "team"),
        in_project("team", binding("bob", f"user:corp/{username}", "maintainer", "team/**")),
    )
    assert secured.services.logins
    state = await secured.services.read(secured.services.access.load)
    await secured.services.logins.external.record(state, "corp", ExternalIdentity(username, username, ()))

    (await secured.admin.client.delete("/users", params={"user": f"corp/{username}"})).raise_for_status()
    assert (await secured.admin.get("/projects/team"))["members"] == []


async def test_deleting_a_user_lifts_no_deny_rule_from_the_keys_that_it_created(secured: SecuredNode) -> None:
    lead = await project_with_lead(secured, "team")
    await secured.admin.apply(
        in_project("team", document("Robot", "ci")),
        document("Group", "contractors", {"members": ["user:team-lead"]}),
        binding("internal", "authenticated", "reader", "shared/**"),
        binding("tools", "group:contractors", "reader", "tools/**"),
        binding("deny", "group:contractors", "reader", "shared/secret", effect="deny"),
    )
    key = await new_key(secured, lead, "team/ci")
    (await secured.admin.client.delete("/users?user=team-lead&keep_keys=true")).raise_for_status()
    assert [await secured.pull(name, key) for name in ("shared/absent", "shared/secret")] == [404, 401]


async def test_deleting_a_user_of_a_provider_lifts_no_deny_rule_of_its_groups(secured: SecuredNode) -> None:
    await secured.admin.apply(
        document("OidcProvider", "corp", {"issuer": "https://login.example", "client_id": "meridian"}),
        binding("deny", "group:corp/contractors", "reader", "shared/secret", effect="deny"),
    )
    assert secured.services.logins
    state = await secured.services.read(secured.services.access.load)
    await secured.services.logins.external.record(state, "corp", ExternalIdentity("bob", "bob", ("contractors",)))
    (await secured.admin.client.delete("/users", params={"user": "corp/bob"})).raise_for_status()

    state = await secured.services.read(secured.services.access.load)
    assert state.denial_of("user:corp/bob", Action.PULL, "shared/secret")
    assert not state.denial_of("user:corp/bob", Action.PULL, "shared/other")


@pytest.mark.parametrize("subject", ["user:ghost", "robot:ghost", "robot:team/ghost", "workload:team/ghost"])
async def test_a_grant_to_a_missing_local_account_is_refused(secured: SecuredNode, subject: str) -> None:
    lead = await project_with_lead(secured, "team")
    responses = [
        await secured.admin.try_apply(binding("early", subject, "reader")),
        await secured.admin.try_apply(binding("early", subject, "reader"), dry_run=True),
        await secured.admin.try_apply(document("Group", "staff", {"members": [subject]})),
        await secured.admin.client.post("/projects", json={"name": "web", "maintainers": [subject]}),
    ]
    if subject != "robot:ghost":  # A maintainer may not learn which robots exist outside the project.
        responses.append(await secured.call(lead, "PUT", "/projects/team/members", subject=subject, role="reader"))
    for response in responses:
        assert (response.status_code, f"the account {subject} would not exist" in response.text) == (400, True)


async def test_a_grant_needs_no_earlier_account_if_it_is_created_with_it_external_or_denied(
    secured: SecuredNode,
) -> None:
    await secured.admin.apply(
        binding("together", "user:bob", "reader"),
        binding("external", "user:corp/bob", "reader"),
        binding("denied", "user:ghost", "reader", effect="deny"),
        document("User", "bob"),
    )
    assert (await secured.admin.try_apply(binding("denied", "user:ghost", "reader"))).status_code == 400


async def test_a_stored_grant_to_a_missing_account_stays_but_cannot_grow(secured: SecuredNode) -> None:
    bob = await secured.user("bob")
    spec = {"subjects": ["user:ghost", "user:bob"], "role": "reader", "repositories": ["team/**"]}
    stored = ResourceWrite("RoleBinding", "old", msgspec.json.encode(spec))
    await secured.admin.services.proposer.propose(WriteResources((stored,)))
    assert await secured.pull("team/absent", bob) == 404

    changes: list[tuple[dict[str, Any], int]] = [
        ({}, 200),
        ({"subjects": ["user:ghost"]}, 200),
        ({"role": "admin"}, 400),
        ({"repositories": ["**"]}, 400),
    ]
    for fields, status in changes:
        assert (await secured.admin.try_apply(document("RoleBinding", "old", spec | fields))).status_code == status


async def test_a_directory_cannot_prune_an_account_and_keep_its_grant(secured: SecuredNode) -> None:
    grant = binding("bob", "user:bob", "reader")
    await secured.admin.apply(document("User", "bob"), grant, owner="git")
    refused = await secured.admin.try_apply(grant, owner="git", prune=True)
    assert (refused.status_code, "user:bob would not exist" in refused.text) == (400, True)


async def test_a_grant_is_refused_if_its_account_is_deleted_meanwhile(
    secured: SecuredNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.apply(document("User", "bob"))
    proposer = secured.admin.services.proposer
    propose = proposer.propose

    async def propose_after_the_deletion(_: object, command: WriteResources) -> Any:
        await propose(WriteResources((ResourceWrite("User", "bob", None),)))
        return await propose(command)

    monkeypatch.setattr(type(proposer), "propose", propose_after_the_deletion)
    assert (await secured.admin.try_apply(binding("late", "user:bob", "reader"))).status_code == 400
