"""Nobody hands out more than they have, in actions or in time."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from chaos.harness.access import binding
from tests.support.access import Credentials, SecuredNode, Sender, advance_wall_clock, headers_of
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.identity.projects import in_project, new_key, project_with_lead
from tests.support.management import Json, document

pytestmark = pytest.mark.e2e

ISSUER = "https://ci.example"
IDENTITY = document("WorkloadIdentity", "job", {"issuer": ISSUER, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}})
DAY_SECONDS = 86_400


@pytest.fixture
async def lead(secured: SecuredNode) -> Credentials:
    return await project_with_lead(secured, "team")


@pytest.fixture
async def job(secured: SecuredNode) -> Credentials:
    """The credentials of a CI job that IDENTITY admits. Its issuer is registered."""
    with running_issuer() as issuer:
        keys = json.dumps({"keys": [issuer.key.as_dict(private=False)]})
        await secured.admin.apply(document("WorkloadIdentity", "platform", {"issuer": ISSUER, "jwks": keys}))
        return "workload+team/job", issuer.token(iss=ISSUER)


def robot(name: str, **spec: Any) -> Json:
    return document("Robot", name, spec)


def member(name: str, subject: str, role: str = "maintainer") -> Json:
    return binding(name, subject, role, "team/**")


def in_days(days: int) -> str:
    return (datetime.now(UTC) + timedelta(days=days)).isoformat()


async def apply(node: SecuredNode, sender: Sender, *documents: Json, **options: Any) -> int:
    return (await node.call(sender, "POST", "/apply", resources=documents, project="team", **options)).status_code


async def may(node: SecuredNode, sender: Sender, action: str, repositories: str = "**") -> bool:
    response = await node.call(sender, "GET", "/auth/permission", action=action, repositories=repositories)
    return bool(response.raise_for_status().json()["allowed"])


async def test_a_role_from_an_administrator_does_not_reach_the_maintainer(
    secured: SecuredNode, lead: Credentials, job: Credentials
) -> None:
    assert await apply(secured, lead, robot("ci"), IDENTITY) == 200
    programs = [await new_key(secured, lead, "team/ci"), job]
    role = {"actions": ["pull", "pull-unverified", "inspect", "manage", "drill"]}
    subjects = ["robot:team/ci", "workload:team/job"]
    await secured.admin.apply(
        document("Role", "wide", role),
        document("RoleBinding", "wide", {"subjects": subjects, "role": "wide", "repositories": ["**"]}),
    )

    for program in programs:
        assert await may(secured, program, "pull", "team/app")
        assert not await may(secured, program, "pull-unverified", "team/app")
        assert [await may(secured, program, action) for action in ("inspect", "manage", "drill")] == [False] * 3
    key = await secured.admin.post("/robots/ci/keys", project="team")
    assert await may(secured, (key["username"], key["secret"]), "pull-unverified", "team/app")

    await secured.admin.apply(binding("lead", "user:team-lead", "wide", "team/**"))
    signer = await new_key(secured, lead, "team/ci")
    assert [await may(secured, signer, "pull-unverified", name) for name in ("team/app", "other")] == [True, False]


async def test_a_deny_rule_follows_the_maintainer(secured: SecuredNode, lead: Credentials, job: Credentials) -> None:
    await secured.admin.apply(
        binding("internal", "authenticated", "reader", "shared/**"),
        document("Group", "contractors", {"members": ["user:team-lead"]}),
        binding("deny", "group:contractors", "reader", "shared/secret", effect="deny"),
    )
    assert await apply(secured, lead, robot("a"), robot("b"), member("a", "robot:team/a"), IDENTITY) == 200
    first = await new_key(secured, lead, "team/a")
    programs = [first, await new_key(secured, first, "team/b"), job]

    for _ in range(2):
        for program in programs:
            assert [await secured.pull(name, program) for name in ("shared/absent", "shared/secret")] == [404, 401]
        await secured.admin.client.delete("/users?user=team-lead&keep_keys=true")


async def test_a_key_has_the_limits_of_the_token_that_created_it(
    secured: SecuredNode, lead: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    await secured.admin.apply(binding("internal", "authenticated", "reader", "shared"))
    assert await apply(secured, lead, robot("a"), robot("b")) == 200
    fields = {"name": "t", "ttl_seconds": DAY_SECONDS, "repositories": ["team/**"]}
    token = (lead[0], (await secured.call(lead, "POST", "/tokens", **fields)).json()["secret"])
    session, _ = await secured.log_in(lead)
    token_session, _ = await secured.log_in(token)

    keys = [await new_key(secured, session, "team/a"), await new_key(secured, token_session, "team/b")]
    assert [await may(secured, key, "pull", "shared") for key in keys] == [True, False]
    advance_wall_clock(monkeypatch, DAY_SECONDS + 60)
    assert [(await secured.call(key, "GET", "/auth/identity")).status_code for key in keys] == [200, 401]
    advance_wall_clock(monkeypatch, 400 * DAY_SECONDS)
    assert await may(secured, keys[0], "pull", "shared")


async def test_expiring_credentials_give_no_lasting_access(
    secured: SecuredNode, lead: Credentials, job: Credentials
) -> None:
    members = {"subjects": ["user:corp/a", "user:corp/b"], "role": "writer"}
    existing = [
        robot("temp", expires=in_days(2)),
        member("temp", "robot:team/temp"),
        robot("lasting"),
        robot("paused", disabled=True),
        robot("brief", expires=in_days(1)),
        document("RoleBinding", "members", members),
    ]
    assert await apply(secured, lead, *existing) == 200
    await secured.admin.apply(robot("foreign", expires=in_days(1)))
    token = (await secured.call(lead, "POST", "/tokens", name="t", ttl_seconds=2 * DAY_SECONDS)).json()["secret"]
    refused = [
        robot("new"),
        robot("new", expires=in_days(3)),
        robot("brief"),
        robot("paused"),
        IDENTITY,
        document("Project", "team", {"public": True}),
        document("RoleBinding", "members", {**members, "role": "maintainer"}),
        *(member("new", name, "reader") for name in ("user:x", "anonymous", "robot:team/lasting", "robot:foreign")),
    ]
    allowed = [
        existing,
        [robot("new", expires=in_days(1)), member("new", "robot:team/new"), member("brief", "robot:team/brief")],
        [robot("lasting", disabled=True), document("Project", "team", {"description": "The team."})],
        [document("RoleBinding", "members", {"subjects": ["user:corp/a"], "role": "reader"})],
        [document("TagRule", "releases", {"immutable": ["v*"]})],
    ]

    for sender in (await new_key(secured, lead, "team/temp"), (lead[0], token)):
        for attempt in refused:
            assert await apply(secured, sender, attempt) == 403, attempt
        for documents in allowed:
            assert await apply(secured, sender, *documents, dry_run=True) == 200, documents
        assert (await secured.call(sender, "POST", "/robots/lasting/keys", project="team")).json()["expires"]


async def test_a_program_cannot_prolong_its_own_access(secured: SecuredNode, lead: Credentials) -> None:
    own = [robot("a"), robot("b"), member("a", "robot:team/a"), member("b", "robot:team/b")]
    assert await apply(secured, lead, *own) == 200
    first = await new_key(secured, lead, "team/a")
    second = await new_key(secured, first, "team/b")

    for sender in (first, second):
        assert (await secured.call(sender, "POST", "/robots/a/keys", project="team")).status_code == 403
        for attempt in (robot("a", description="x"), member("again", "robot:team/a"), member("all", "authenticated")):
            assert await apply(secured, sender, attempt) == 403, attempt
        assert await apply(secured, sender, *own, member("all", "authenticated", "reader"), dry_run=True) == 200


async def test_a_key_inherits_the_address_ranges_of_its_creator(secured: SecuredNode, lead: Credentials) -> None:
    limited = robot("a", allowed_networks=["192.0.2.0/24"])
    assert await apply(secured, lead, limited, robot("b"), member("a", "robot:team/a")) == 200
    key = await new_key(secured, await new_key(secured, lead, "team/a"), "team/b")
    for address, status in (("192.0.2.7", 200), ("203.0.113.1", 401)):
        async with secured.client_at(address) as client:
            assert (await client.get("/api/v1/auth/identity", headers=headers_of(key))).status_code == status


async def test_a_ci_identity_applies_a_project_but_its_keys_last_one_session(
    secured: SecuredNode, lead: Credentials, job: Credentials, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = [IDENTITY, member("job", "workload:team/job")]
    assert await apply(secured, lead, *own) == 200
    session, _ = await secured.log_in(job)
    files = [*own, robot("ci"), member("devs", "user:corp/dev", "writer"), {**IDENTITY, "name": "deploy"}]
    assert await apply(secured, session, *files, document("Project", "team", {"public": True}), prune=True) == 200
    assert await apply(secured, session, member("again", "workload:team/job")) == 403

    key = await new_key(secured, session, "team/ci")
    assert (await secured.call(key, "GET", "/auth/identity")).status_code == 200
    advance_wall_clock(monkeypatch, 3601)
    assert (await secured.call(key, "GET", "/auth/identity")).status_code == 401


async def test_a_maintainer_cannot_publish_what_is_denied_to_them(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(binding("deny", "user:team-lead", "reader", "team/secret", effect="deny"))
    assert await apply(secured, lead, document("Project", "team", {"public": True})) == 403


async def test_answers_do_not_show_which_programs_exist(
    secured: SecuredNode, lead: Credentials, job: Credentials
) -> None:
    async def answers() -> list[tuple[int, str]]:
        responses = [await secured.client.get("/token", auth=("workload+other/job", "not a token"))]
        responses.append(await secured.client.get("/token", auth=("workload+other/job", job[1])))
        for project in ("", "other"):
            for method, path in (("GET", "keys"), ("POST", "keys"), ("DELETE", "keys/0")):
                responses.append(await secured.call(lead, method, f"/robots/ci/{path}", project=project))
        for principal in ("robot:ci", "robot:other/ci", "workload:other/job"):
            for name in ("team/app", "other/app"):
                query = {"principal": principal, "action": "pull", "repositories": name}
                responses.append(await secured.call(lead, "GET", "/auth/permission", **query))
            grant = in_project("team", member("guest", principal, "reader"))
            responses.append(await secured.call(lead, "POST", "/apply", resources=[grant], dry_run=True))
        return [(response.status_code, response.text) for response in responses]

    without = await answers()
    await secured.admin.apply(
        document("Project", "other"),
        robot("ci", repositories=["other/**"]),
        in_project("other", robot("ci", disabled=True)),
        in_project("other", {**IDENTITY, "spec": {**IDENTITY["spec"], "claims": {"sub": ["another"]}}}),
    )
    assert await answers() == without


async def test_a_robot_that_expires_after_the_year_9999_gets_an_ordinary_refusal(
    secured: SecuredNode, lead: Credentials
) -> None:
    late = robot("late", expires="9999-12-31T23:59:59-23:59")
    await secured.admin.apply(late, member("late", "robot:team/late"), project="team")
    key = await new_key(secured, lead, "team/late")
    response = await secured.call(key, "POST", "/apply", resources=[robot("lasting")], project="team")
    assert response.status_code == 403


async def test_a_robot_with_a_wide_role_cannot_make_its_maintainer_a_member_elsewhere(
    secured: SecuredNode, lead: Credentials
) -> None:
    await secured.admin.apply(document("Project", "other"), in_project("team", robot("ci")))
    result = await secured.admin.apply(binding("wide", "robot:team/ci", "admin"))
    assert "also gives access to the maintainers of team" in str(result["warnings"])

    key = await new_key(secured, lead, "team/ci")
    joined = await secured.call(key, "PUT", "/projects/other/members", subject="user:team-lead", role="maintainer")
    assert joined.status_code == 403


async def test_only_an_administrator_lets_anonymous_clients_write(secured: SecuredNode, lead: Credentials) -> None:
    await secured.admin.apply(document("Role", "deleter", {"actions": ["delete"]}))
    for role, status in (("writer", 403), ("deleter", 403), ("reader", 200), ("writer", 403)):
        assert await apply(secured, lead, member("open", "anonymous", role)) == status, role
