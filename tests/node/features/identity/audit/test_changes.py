"""The old and new values of resources, as the API, the CLI and the export show them."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import AsyncIterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.access import binding
from node.auth.kinds import BUILT_IN_ROLES
from node.auth.providers.identity import ExternalIdentity
from node.telemetry.audit import AuditType
from tests.support.access import Credentials, SecuredNode, secured_node
from tests.support.gateway.audit import run_audit
from tests.support.management import Json, document

pytestmark = pytest.mark.e2e

PROVIDER = document("OidcProvider", "corp", {"issuer": "https://id.example.com", "client_id": "registry"})
REPOSITORY = "team/app"
Resources = dict[str, dict[str, Any]]  # The fields of each resource, by `KIND/NAME`.


@pytest.fixture
async def node(data_dir: Path) -> AsyncIterator[SecuredNode]:
    async with secured_node(data_dir) as node:
        await node.admin.apply(document("Project", "team"), document("Project", "other"))
        yield node


async def log_in_at_provider(node: SecuredNode, user: str, *groups: str) -> None:
    assert node.services.logins
    state = await node.services.read(node.services.access.load)
    identity = ExternalIdentity(user, user, groups, refresh_token="a plain refresh token")
    await node.services.logins.external.record(state, "corp", identity)


def replay(records: list[Json]) -> Resources:
    """Return the resources that exist after the audit records."""
    resources: Resources = defaultdict(dict)
    for record in records:
        fields = resources[record["resource"]]
        for change in record.get("changes", ()):
            name = change["field"].removeprefix("spec.")
            if "added" in change or "removed" in change:
                kept = [item for item in fields.get(name) or () if item not in change.get("removed", ())]
                fields[name] = kept + change.get("added", [])
            else:
                fields[name] = change.get("new")
        if record["type"] == "resource.deleted":
            del resources[record["resource"]]
    return resources


def pushers(resources: Resources) -> set[str]:
    """Return the accounts that may push to REPOSITORY, by the rules of docs/explanation/access-control.md."""

    def of_kind(kind: str) -> Resources:
        return {name.partition("/")[2]: fields for name, fields in resources.items() if name.startswith(f"{kind}/")}

    roles = BUILT_IN_ROLES | {name: role["actions"] for name, role in of_kind("Role").items()}
    rules = [
        rule
        for rule in of_kind("RoleBinding").values()
        if "push" in roles[rule["role"]] and any(fnmatchcase(REPOSITORY, glob) for glob in rule["repositories"])
    ]
    accounts = {f"user:{name}": user for name, user in (of_kind("User") | of_kind("ExternalUser")).items()}
    accounts |= {f"robot:{name}": robot for name, robot in of_kind("Robot").items()}

    allowed = set()
    for principal, account in accounts.items():
        subjects = {principal, "authenticated", *(f"group:corp/{group}" for group in account.get("groups") or ())}
        subjects |= {f"group:{name}" for name, group in of_kind("Group").items() if subjects & set(group["members"])}
        effects = {rule.get("effect") or "allow" for rule in rules if subjects & set(rule["subjects"])}
        if effects == {"allow"} and not account.get("disabled"):
            allowed.add(principal)
    return allowed


async def test_the_trail_alone_shows_who_could_push_at_an_earlier_time(node: SecuredNode) -> None:
    admin = node.admin
    local = {f"user:{name}": await node.user(name) for name in ("alice", "bob", "carol")}
    local["robot:ci"] = await node.robot("ci")
    await admin.apply(PROVIDER)
    history: dict[int, set[str]] = {}

    async def observe(*expected: str) -> None:
        """Find out who can really push now."""
        allowed = set()
        for principal, credentials in local.items():
            response = await node.client.post(f"/v2/{REPOSITORY}/blobs/uploads/", auth=credentials)
            if response.status_code == 202:
                allowed.add(principal)
        answer = await admin.client.get(
            "/auth/permission", params={"action": "push", "repositories": REPOSITORY, "principal": "user:corp/dave"}
        )
        if answer.json().get("allowed"):
            allowed.add("user:corp/dave")
        assert allowed == set(expected)
        history[int((await admin.get("/events", after="latest"))["cursor"])] = allowed

    async def delete(path: str, **parameters: str) -> None:
        (await admin.client.delete(path, params=parameters)).raise_for_status()

    def devs(*members: str) -> Json:
        return document(
            "Group", "devs", {"members": [*members, *(f"user:corp/absent-{number}" for number in range(200))]}
        )

    await admin.apply(
        document("RoleBinding", "cleanup", {"subjects": ["user:bob"], "role": "maintainer"}, project="team")
    )
    await observe("user:bob")
    await delete("/resources/RoleBinding/cleanup", project="team")
    await admin.apply(
        document("Role", "ship", {"actions": ["pull", "push"]}), binding("devs", "group:devs", "ship", "team/**")
    )
    await admin.apply(devs("user:alice", "group:corp/ops"), binding("ci", "robot:ci", "writer", "other/**"))
    await log_in_at_provider(node, "dave", "ops")
    await observe("user:alice", "user:corp/dave")
    await admin.apply(devs("user:bob", "user:carol", "group:corp/ops"), binding("ci", "robot:ci", "writer", "team/**"))
    await log_in_at_provider(node, "dave", "sales")
    await observe("user:bob", "user:carol", "robot:ci")
    deny = {"subjects": ["user:bob"], "role": "writer", "repositories": ["**"], "effect": "deny"}
    await admin.apply(document("RoleBinding", "no-bob", deny), document("Robot", "ci", {"disabled": True}))
    await observe("user:carol")
    await delete("/users", user="carol")
    await delete("/resources/RoleBinding/no-bob")
    await node.user("carol")  # The deletion took this name out of the group.
    await observe("user:bob")
    await admin.apply(document("Role", "ship", {"actions": ["pull"]}))
    await observe()

    trail = await admin.items("/audit/records", types="resource.*", limit=7)
    for cursor, allowed in history.items():
        assert pushers(replay([record for record in trail if record["cursor"] <= cursor])) == allowed


async def test_no_secret_is_recorded_but_its_change_is(node: SecuredNode) -> None:
    for secret in ("a plain secret", "another plain secret"):
        spec = {"url": "https://ci.example.com/hook?token=plain", "authorization": secret}
        await node.admin.apply(document("Webhook", "ci", spec), PROVIDER)
    await node.bearer(await node.user("alice"))  # This creates the signing key.
    await node.robot("ci")
    await log_in_at_provider(node, "dave")
    await node.admin.post("/audit/checkpoints")

    stored = str(await node.services.read(lambda txn: txn.query("SELECT spec FROM resources")))
    ciphertexts = re.findall(r'"[0-9a-f]{32}:([^"]+)"', stored)
    hashes = re.findall(r'"hash":"([^"]+)"', stored)
    assert (len(ciphertexts), len(hashes) >= 2) == (4, True)
    recorded = str(await node.services.read(lambda txn: txn.query("SELECT changes FROM events")))
    assert not [secret for secret in ("plain", *ciphertexts, *hashes) if secret in recorded]

    (key,) = await node.admin.items("/robots/ci/keys")
    listing = (await run_audit(node.admin, "list")).stdout
    assert 'Webhook/ci\n    spec.authorization: "(hidden)" -> "(hidden)"\n' in listing
    assert f"Robot/ci\n    credentials: +(key {key['id']})" in listing


async def test_only_callers_who_may_read_a_resource_see_its_values(node: SecuredNode) -> None:
    await node.admin.apply(document("Role", "trail", {"actions": ["audit"]}), PROVIDER | {"name": "team"})
    auditor = await node.robot("auditor", "auditor", "**")
    maintainer = await node.robot("maintainer", "maintainer", "team/**")
    only_audit = await node.robot("only-audit", "trail", "**")
    await node.admin.apply(*(document("Robot", "ci", {"disabled": True}, project=name) for name in ("team", "other")))

    async def with_values(credentials: Credentials, path: str) -> set[str]:
        page = (await node.call(credentials, "GET", path)).raise_for_status().json()
        return {record["resource"] for record in page["items"] if record.get("changes")}

    for path in ("/events", "/events/recent", "/audit/records"):
        assert await with_values(auditor, path) > {"Robot/team/ci", "Robot/other/ci", "OidcProvider/team"}
        assert await with_values(maintainer, path) == {"Robot/team/ci"}
    of_team = await node.admin.items("/audit/records", repositories="team/**")
    assert {record["resource"] for record in of_team} == {"Project/team", "Robot/team/ci"}
    assert await with_values(only_audit, "/audit/records") == set()
    assert (await node.call(only_audit, "GET", "/audit/chain")).status_code == 403


async def test_large_values_shorten_pages_and_can_be_verified(node: SecuredNode, tmp_path: Path) -> None:
    for letter in "xy":  # The second change to each group needs several events.
        members = [f"user:corp/{letter * 180}{number}" for number in range(330)]
        await node.admin.apply(*(document("Group", name, {"members": members}) for name in "abcd"))
    await node.admin.post("/audit/checkpoints")

    for path in ("/events", "/events/recent", "/audit/records", "/audit/chain"):
        pages = await node.admin.pages(path)
        records = [record for page in pages for record in page if record.get("resource", "").startswith("Group/")]
        groups = replay(sorted(records, key=lambda record: int(record["cursor"])))
        assert len(pages) > 1
        assert groups == {f"Group/{name}": {"members": members} for name in "abcd"}

    export = tmp_path / "audit.jsonl"
    export.write_text((await run_audit(node.admin, "list", "--json")).stdout)
    assert (await run_audit(node.admin, "verify", export)).exit_code == 0
    export.write_text(export.read_text().replace("y329", "y330"))
    assert "was altered" in (await run_audit(node.admin, "verify", export)).stderr


async def test_a_pull_that_a_policy_warned_about_says_so(node: SecuredNode) -> None:
    await node.admin.node.push_image(REPOSITORY, "v1")
    token = await node.bearer(await node.robot("ci", "reader", "**"), f"repository:{REPOSITORY}:pull")
    target = f"/v2/{REPOSITORY}/manifests/v1"
    async with node.real_server() as server:
        await server.send_on_both_paths(target, token)
        policy = {"repositories": ["**"], "mode": "warn", "expression": "false"}
        await node.admin.apply(document("AdmissionPolicy", "lenient", policy))
        node.audited.clear()
        for method in ("GET", "GET", "HEAD"):  # The fast path would serve the repeated requests.
            assert (await server.send(target, token, method)).status_code == 200

    details = [record.fields["detail"] for record in node.audited if record.type is AuditType.MANIFEST_PULLED]
    warning = f"admission warning: {REPOSITORY}:v1 does not meet AdmissionPolicy lenient"
    assert [detail.partition(warning)[:2] for detail in details] == [("", warning), ("", warning), ("HEAD; ", warning)]
