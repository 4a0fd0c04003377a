"""The management of access control: its resource kinds, credentials, logins and the rotation of the signing key."""

from dataclasses import replace

from node.auth import kinds
from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER, WORKLOAD_IDENTITY
from node.features.identity.access import accounts, first_admin, keys, sessions, signing
from node.management.feature import Feature

_PROVIDERS = (OIDC_PROVIDER, LDAP_PROVIDER)

FEATURE = Feature(
    kinds=(
        kinds.USER,
        kinds.ROBOT,
        kinds.GROUP,
        kinds.ROLE,
        kinds.ROLE_BINDING,
        kinds.RATE_LIMIT,
        WORKLOAD_IDENTITY,
        *(
            replace(kind, review=accounts.review_providers, related=tuple(each.name for each in _PROVIDERS))
            for kind in _PROVIDERS
        ),
    ),
    controllers=(signing.CONTROLLER, accounts.CONTROLLER, first_admin.CONTROLLER),
    operations=(
        sessions.get_identity,
        sessions.check_permission,
        sessions.log_out,
        sessions.list_providers,
        sessions.start_authorization,
        sessions.start_device_login,
        accounts.list_users,
        accounts.set_password,
        accounts.delete_user,
        keys.create_robot_key,
        keys.list_robot_keys,
        keys.delete_robot_key,
        keys.create_personal_token,
        keys.list_personal_tokens,
        keys.delete_personal_token,
        signing.rotate_signing_key,
    ),
)
