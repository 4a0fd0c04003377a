"""The declaration of the `access` feature."""

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from node.features.declaration import CliCommand, Feature, ServerParts

if TYPE_CHECKING:
    from node.resources.kinds import ResourceKind


def _kinds() -> tuple[ResourceKind[Any], ...]:
    from node.auth import kinds
    from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER, WORKLOAD_IDENTITY
    from node.features.identity.access import (
        accounts,
        delegation,
        descendants,
        grants,
        key_status,
        lost_access,
        offboarding,
    )

    providers = (OIDC_PROVIDER, LDAP_PROVIDER)
    provider_names = tuple(kind.name for kind in providers)
    granting = partial(replace, authorize=delegation.authorize_changes)
    removing_people = partial(replace, find_problems=key_status.limit_warnings, on_change=lost_access.end_lost_access)
    ending_access = partial(replace, on_delete=descendants.end_access, describe_deletion=descendants.describe_deletion)
    caseless = partial(replace, has_caseless_names=True)
    reviewed_providers = [
        removing_people(
            ending_access(caseless(kind)),
            review=accounts.review_providers,
            related=provider_names,
            set_credentials=delegation.provider_credentials,
        )
        for kind in providers
    ]

    return (
        granting(ending_access(kinds.PROJECT)),
        removing_people(ending_access(caseless(kinds.USER)), set_credentials=offboarding.user_credentials),
        granting(ending_access(caseless(kinds.ROBOT))),
        removing_people(caseless(kinds.GROUP), references=grants.granted_accounts),
        removing_people(caseless(kinds.ROLE)),
        removing_people(granting(kinds.ROLE_BINDING), references=grants.granted_accounts),
        kinds.RATE_LIMIT,
        granting(ending_access(caseless(WORKLOAD_IDENTITY)), set_credentials=delegation.workload_credentials),
        *reviewed_providers,
    )


def _server_parts() -> ServerParts:
    from consensus.state.read.internal_kinds import InternalKind
    from node.auth import signing_keys
    from node.auth.job_accounts import JOB_ACCOUNTS
    from node.auth.state import EXTERNAL_USER
    from node.features.identity.access import (
        accounts,
        first_admin,
        impact,
        key_status,
        keys,
        last_use,
        login_pages,
        offboarding,
        pages,
        sessions,
        signing,
    )

    return ServerParts(
        kinds=_kinds(),
        impact_checks=(impact.CHECK,),
        controllers=(
            signing.CONTROLLER,
            signing.MEMBER_CONTROLLER,
            accounts.CONTROLLER,
            first_admin.CONTROLLER,
            last_use.CONTROLLER,
            key_status.CONTROLLER,
        ),
        operations=(
            sessions.get_identity,
            sessions.check_permission,
            sessions.log_out,
            sessions.list_providers,
            sessions.start_authorization,
            sessions.start_device_login,
            accounts.list_users,
            offboarding.update_user,
            offboarding.set_password,
            offboarding.delete_user,
            key_status.list_key_warnings,
            keys.create_robot_key,
            keys.list_robot_keys,
            keys.delete_robot_key,
            keys.create_personal_token,
            keys.list_personal_tokens,
            keys.delete_personal_token,
            signing.rotate_signing_key,
        ),
        peer_calls=(last_use.key_uses,),
        pages=(login_pages.PAGES, pages.PAGES),
        internal_kinds=(
            InternalKind(EXTERNAL_USER, dict, is_restored=True),
            JOB_ACCOUNTS,
            last_use.KEY_USES,
            key_status.EXPIRY_WARNINGS,
            signing_keys.SIGNING_KEYS,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "login", f"{__package__}.cli.login:login", "Log in to a cluster, and make it the current one.", "Access"
        ),
        CliCommand("logout", f"{__package__}.cli.login:logout", "End a session, and delete its saved login.", "Access"),
        CliCommand(
            "whoami",
            f"{__package__}.cli.login:whoami",
            "Show the server that commands use, who you are there, and where the credentials come from.",
            "Access",
        ),
        CliCommand(
            "auth",
            f"{__package__}.cli.login:auth",
            "Switch between saved logins, and check permissions.",
            "Access",
        ),
        CliCommand("user", f"{__package__}.cli.accounts:user", "Manage the accounts of people.", "Access"),
        CliCommand(
            "robot", f"{__package__}.cli.accounts:robot", "Manage the accounts of programs, such as CI jobs.", "Access"
        ),
        CliCommand(
            "token",
            f"{__package__}.cli.accounts:token",
            "Manage personal access tokens, which stand in for your password.",
            "Access",
        ),
        CliCommand(
            "admin rotate-key",
            f"{__package__}.cli.login:rotate_key",
            "Replace the key that signs tokens.",
            "Operations",
        ),
    ),
    server_parts=_server_parts,
)
