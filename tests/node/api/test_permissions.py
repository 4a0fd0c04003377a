"""Every route is tried with every built-in role, with no role and with no credentials.

The routes come from the product's tables. The expectations are written here, so a new route fails until it is added.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any, NamedTuple

import httpx
import pytest
from starlette.routing import Route as StarletteRoute

from node.access import Action
from node.api.management.app import ManagementApp
from node.api.oci import routes
from node.auth.kinds import BUILT_IN_ROLES
from node.features.loaded import OPERATIONS
from node.management.operation import Operation
from tests.support.access import SecuredNode, Sender, headers_of

pytestmark = [pytest.mark.e2e, pytest.mark.usefixtures("quick_usage_reports")]

ROLES = ("reader", "writer", "maintainer", "auditor", "admin")
ALL, OWN, OTHER = "**", "team/**", "other/**"  # Every request is about the repository team/app.
DIGEST = "sha256:" + "1" * 64


class Client(NamedTuple):
    role: str
    repositories: str = ""


def holders(roles: str, *repositories: str) -> set[Client]:
    return {Client(role, glob) for role in roles.split() for glob in repositories}


NO_CREDENTIALS, ANONYMOUS_TOKEN, NO_ROLE = Client("no credentials"), Client("anonymous token"), Client("no role")
BOUND = holders(" ".join(ROLES), ALL, OWN, OTHER)
LOGGED_IN = BOUND | {NO_ROLE}
EVERYONE = LOGGED_IN | {NO_CREDENTIALS, ANONYMOUS_TOKEN}
PULLERS = holders("reader writer maintainer admin", ALL, OWN)
PUSHERS = holders("writer maintainer admin", ALL, OWN)
DELETERS = holders("maintainer admin", ALL, OWN)
MAINTAINERS = holders("maintainer admin", ALL, OWN, OTHER)  # The handlers limit them to their repositories.
INSPECTORS = holders("auditor admin", ALL)
ADMINS = holders("admin", ALL)

# The path and the admitted clients of each method, by the name of the route.
REGISTRY_ROUTES: dict[str, tuple[str, dict[str, set[Client]]]] = {
    "root": ("/", {"GET HEAD": EVERYONE}),
    "health": ("/healthz", {"GET HEAD": EVERYONE}),
    "token": ("/token", {"GET POST": EVERYONE}),
    "base": ("/v2/", {"GET HEAD": EVERYONE - {NO_CREDENTIALS}}),
    "catalog": ("/v2/_catalog", {"GET HEAD": EVERYONE - {NO_CREDENTIALS}}),  # It lists only what the caller may see.
    "manifest": ("/v2/team/app/manifests/absent", {"GET HEAD": PULLERS, "PUT": PUSHERS, "DELETE": DELETERS}),
    "blob": (f"/v2/team/app/blobs/{DIGEST}", {"GET HEAD": PULLERS, "DELETE": DELETERS}),
    "uploads": ("/v2/team/app/blobs/uploads/?digest=malformed", {"POST": PUSHERS}),
    "upload": ("/v2/team/app/blobs/uploads/absent", {"GET HEAD PATCH PUT DELETE": PUSHERS}),
    "tags": ("/v2/team/app/tags/list", {"GET HEAD": PULLERS}),
    "referrers": (f"/v2/team/app/referrers/{DIGEST}", {"GET HEAD": PULLERS}),
}

_OPERATION_GROUPS = {
    "list_providers start_authorization start_device_login": EVERYONE,
    """get_identity check_permission log_out list_kinds set_password
       create_personal_token list_personal_tokens delete_personal_token""": LOGGED_IN,
    "list_projects get_project get_cluster_summary": LOGGED_IN,
    "update_project set_project_member remove_project_member": MAINTAINERS,
    "create_project delete_project": ADMINS,
    "list_repositories list_deleted_repositories": BOUND,
    "list_tags list_manifests list_tag_history get_new_name get_image explain_replication_policy": PULLERS,
    "list_images describe_image get_image_documents locate_images": PULLERS,
    "search_repositories search_tags search_digests": holders("reader writer maintainer admin", ALL, OWN, OTHER),
    "list_consumers": holders("reader writer maintainer admin", ALL, OWN, OTHER) | INSPECTORS,
    "fetch_image": PUSHERS,
    "get_repository_rules": PULLERS,
    "get_scan get_admission": PULLERS,
    "get_image_report list_tag_details list_verdicts count_pulls list_packages compare_images": PULLERS,
    "check_pull": LOGGED_IN,
    "request_scan": PUSHERS,
    "search_contents get_security_totals get_project_totals": holders(
        "reader writer maintainer admin", ALL, OWN, OTHER
    ),
    "preview_admission": MAINTAINERS | INSPECTORS,
    "preview_admission_draft": MAINTAINERS,
    "list_quotas": holders("reader writer maintainer admin", ALL, OWN, OTHER) | INSPECTORS,
    "list_usage get_project_usage list_project_pulls": holders("reader writer maintainer admin", ALL, OWN, OTHER)
    | INSPECTORS,
    "get_project_transfers": holders("reader writer maintainer admin", ALL, OWN, OTHER) | INSPECTORS,
    "list_pins": holders("reader writer maintainer admin", ALL, OWN, OTHER),
    "preview_retention run_retention undo_retention_run": holders("maintainer admin", ALL, OWN, OTHER),
    "list_retention_runs": MAINTAINERS | INSPECTORS,
    "list_anomalies get_migration get_traffic": INSPECTORS,
    "start_migration abort_migration": ADMINS,
    "purge_digest delete_unknown_blobs import_pull_times": ADMINS,
    "get_unknown_blobs": INSPECTORS,
    "promote_images pin_images remove_pin": holders("writer maintainer admin", ALL, OWN, OTHER),
    "delete_image restore_image delete_repository restore_repository": DELETERS,
    "rename_repository": MAINTAINERS,  # The handler refuses all but administrators, with advice.
    "delete_tags restore_tags": MAINTAINERS,
    "get_repository_description list_deletions": PULLERS,
    "set_repository_description": PUSHERS,
    "list_faults list_drill_reports list_drill_runs get_drill_run get_drill_options": INSPECTORS,
    "list_drill_schedules": INSPECTORS,
    "inject_fault clear_fault start_drill stop_drill put_drill_progress record_backup_verifications": ADMINS,
    "list_events list_recent_events": holders("reader writer maintainer admin", ALL, OWN, OTHER) | INSPECTORS,
    "list_audit_records": holders("maintainer auditor admin", ALL, OWN, OTHER),
    "get_drill_evidence list_audit_chain list_checkpoints": holders("maintainer auditor admin", ALL),
    "list_all_resources list_resources get_resource get_choices": MAINTAINERS | INSPECTORS,
    """put_resource delete_resource apply_resources roll_back_tags block_image unblock_image
       create_robot_key list_robot_keys delete_robot_key""": MAINTAINERS,
    "list_key_warnings": MAINTAINERS | INSPECTORS,
    "list_join_tokens get_exposed_keys": INSPECTORS,
    "list_warmings get_warming": INSPECTORS,
    "preview_warming start_warming cancel_warming": ADMINS,
    "update_user delete_join_token run_backup_schedule resume_outbound list_mirror_conflicts": ADMINS,
    "get_advisory_status": INSPECTORS,
    "set_up_advisories upload_feed_part publish_feeds remove_feed": ADMINS,
    "list_upstreams list_mirrors list_external_scanners": INSPECTORS,
    "list_webhooks list_webhook_deliveries": MAINTAINERS | INSPECTORS,
    "send_webhook_test replay_webhook": MAINTAINERS,
    """list_users list_backup_schedules get_blob_safety get_removal get_status get_cluster_status get_leases
       get_cluster_settings check_outbound get_scanners
       get_cluster_version get_check get_ca get_gc_status get_replication get_cluster_replication get_blob
       list_regions get_drain get_replication_policy""": INSPECTORS,
    """delete_user rotate_signing_key create_checkpoint remove_member cancel_removal move_leader update_member
       drain_region undrain_region start_check create_tokens replace_member rotate_ca
       plan_replication_policy""": ADMINS,
}
MANAGEMENT_OPERATIONS = {name: clients for names, clients in _OPERATION_GROUPS.items() for name in names.split()}
OPENAPI_PATH = "/api/v1/openapi.json"  # The only route that is not an operation. It is public.


async def create_clients(node: SecuredNode, *scopes: str) -> list[tuple[Client, Sender]]:
    """Return each client with its Basic credentials, and again with a token for the scopes."""
    assert set(ROLES) == set(BUILT_IN_ROLES)
    clients: list[tuple[Client, Sender]] = []
    for number, client in enumerate(sorted(LOGGED_IN)):
        clients.append((client, await node.robot(f"r{number}", *(client if client in BOUND else ()))))
    clients += [(client, await node.bearer(basic, *scopes)) for client, basic in clients if isinstance(basic, tuple)]
    return [*clients, (NO_CREDENTIALS, None), (ANONYMOUS_TOKEN, await node.bearer(None, *scopes))]


async def test_every_registry_route_admits_exactly_the_expected_clients(secured: SecuredNode) -> None:
    table = {route.name: route for route in vars(routes).values() if isinstance(route, routes.Route)}
    assert {route.name for route in routes._FIXED_PATHS.values()} <= table.keys() == REGISTRY_ROUTES.keys()
    clients = await create_clients(secured, "repository:team/app:*", "registry:catalog:*")
    for name, route in table.items():
        path, groups = REGISTRY_ROUTES[name]
        expected = {method: admitted for methods, admitted in groups.items() for method in methods.split()}
        assert routes.match(path.partition("?")[0].encode()).route is route
        assert expected.keys() == route.endpoints.keys(), name
        for method, endpoint in route.endpoints.items():
            assert isinstance(endpoint.action, Action), f"{method} {name} declares no permission"
            assert (endpoint.action is Action.PUBLIC) == (expected[method] == EVERYONE), (method, name)
            for client, sender in clients:
                if route is routes.TOKEN and isinstance(sender, dict):
                    continue  # A token cannot be exchanged for another.
                response = await secured.client.request(method, path, headers=headers_of(sender))
                status = response.status_code
                assert status < 500
                assert (status not in (401, 403)) == (client in expected[method]), (method, name, client, status)
                assert status != 401 or response.headers["www-authenticate"].startswith("Bearer realm=")
                assert status != 403 or client in PULLERS, "only a client that can see a repository gets a 403"


def without_effect(operation: Operation[Any, Any]) -> Operation[Any, Any]:
    """Return the operation with a handler that accepts any request and does nothing."""

    async def handler(*_: object) -> dict[str, str]:
        return {"handled": operation.name}

    return replace(operation, handler=handler, request_type=dict)


async def test_every_operation_admits_exactly_the_expected_clients(secured: SecuredNode) -> None:
    assert sorted(each.name for each in OPERATIONS) == sorted(MANAGEMENT_OPERATIONS)
    clients = await create_clients(secured, "registry:api:*")
    app = ManagementApp(secured.services, [*map(without_effect, OPERATIONS)], secured.admin.node.recorder)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://registry") as api:
        for operation in OPERATIONS:
            expected = MANAGEMENT_OPERATIONS[operation.name]
            assert isinstance(operation.permission, Action), f"{operation.name} declares no permission"
            assert (operation.permission is Action.PUBLIC) == (expected == EVERYONE), operation.name
            path = re.sub(r"\{\w+\}", "x", operation.path.replace("{repository}", "team/app"))
            for client, sender in clients:
                if isinstance(sender, tuple) and client.repositories in (OWN, OTHER):
                    continue  # Their tokens are enough, and the test stays short.
                response = await api.request(operation.method, path, headers=headers_of(sender), json={})
                status = operation.status if client in expected else 403 if client in LOGGED_IN else 401
                assert response.status_code == status, (operation.name, client, response.text)
                assert client not in expected or response.json() == {"handled": operation.name}


async def test_the_router_has_no_other_routes(secured: SecuredNode) -> None:
    app = ManagementApp(secured.services, OPERATIONS, secured.admin.node.recorder)
    served = set()
    for route in app._router.routes:
        assert isinstance(route, StarletteRoute)
        assert route.methods
        served |= {(method, route.path_format) for method in route.methods}
    declared = {(each.method, each.path) for each in OPERATIONS} | {("GET", OPENAPI_PATH)}
    assert served == declared | {("HEAD", path) for method, path in declared if method == "GET"}
    for path in (each.path for each in OPERATIONS if each.method == "GET"):
        response = await secured.client.head(re.sub(r"\{\w+\}", "x", path))
        assert response.status_code == (200 if path == "/api/v1/auth/providers" else 401), path


async def test_a_registry_token_cannot_call_any_operation(secured: SecuredNode) -> None:
    token = await secured.bearer(await secured.robot("root", "admin"), "repository:x:*", "registry:catalog:*")
    for operation in (each for each in OPERATIONS if MANAGEMENT_OPERATIONS[each.name] != EVERYONE):
        response = await secured.client.request(
            operation.method, re.sub(r"\{\w+\}", "x", operation.path), headers=token
        )
        assert response.status_code == 403, operation.name
