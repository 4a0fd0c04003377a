"""The removal of a deleted user's grants."""

from __future__ import annotations

import pytest

from chaos.harness.access import binding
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
