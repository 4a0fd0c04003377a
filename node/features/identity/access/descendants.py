"""The secrets that end with their source: the robot keys and reusable join tokens that an account or a key has made.

A key that was made with another key descends from that key's creators too, so one step finds a whole chain.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

import msgspec

from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller
from node.auth.credentials import Credential, credentials_of, with_credentials
from node.auth.join_tokens import JOIN_TOKENS, reusable_tokens, short_id
from node.auth.kinds import ROBOT, USER
from node.auth.principal import Principal
from node.auth.providers.kinds import LDAP_PROVIDER, OIDC_PROVIDER
from node.auth.state import EXTERNAL_USER, all_robots
from node.errors import Conflict
from node.features.identity.access.grants import remove_grants
from node.features.identity.access.key_status import Key
from node.resources import plan

REVOCATION_ROUNDS = 5
KEYS_KEEP_CHANGING = "some keys were revoked, but they keep creating others; disable their robots, and retry"

_PRINCIPAL_TYPES = {USER.name: "user", EXTERNAL_USER: "user", ROBOT.name: "robot"}
_PROVIDER_KINDS = (OIDC_PROVIDER.name, LDAP_PROVIDER.name)


class Descendants(NamedTuple):
    """The robot keys, also expired ones, and the ids of the reusable join tokens that come from some accounts."""

    keys: list[Key]
    join_tokens: list[str]

    def titles(self, caller: Caller) -> list[str]:
        """Return the names of those that still work and that the caller may see."""
        titles = key_titles(self.keys, caller)
        if caller.allows(Action.MANAGE):
            titles += [f"the reusable join token {short_id(token_id)}" for token_id in self.join_tokens]
        return titles


def descendants_of(txn: ReadTxn, deleted: Collection[plan.Key]) -> Descendants:
    """Return what ends with some resources. A provider stands for all of its users."""
    principals = {f"{_PRINCIPAL_TYPES[key.kind]}:{key.name}" for key in deleted if key.kind in _PRINCIPAL_TYPES}
    prefixes = tuple(f"user:{key.name}/" for key in deleted if key.kind in _PROVIDER_KINDS)
    if not principals and not prefixes:
        return Descendants([], [])

    def has_deleted(creators: tuple[str, ...]) -> bool:
        return any(creator in principals or creator.startswith(prefixes) for creator in creators)

    keys = _robot_keys(txn, lambda credential: has_deleted(credential.creators))
    join_tokens = [token_id for token_id, token in reusable_tokens(txn).items() if has_deleted(token.creators)]
    return Descendants([key for key in keys if key.account.name not in principals], join_tokens)


def keys_made_with(key_ids: Collection[str], txn: ReadTxn) -> list[Key]:
    """Return the robot keys that descend from some keys or personal access tokens."""
    parent_ids = set(key_ids)
    if not parent_ids:
        return []
    return _robot_keys(txn, lambda credential: not parent_ids.isdisjoint(credential.parent_keys))


def key_titles(keys: Iterable[Key], caller: Caller) -> list[str]:
    """Return the names of the unexpired keys whose robots the caller manages."""
    now_ms = clock.cluster_ms()
    unexpired = [key for key in keys if not key.credential.has_expired(now_ms)]
    return [key.title for key in unexpired if caller.may_manage(ROBOT.name, key.account.resource, key.account.spec)]


def describe_deletion(txn: ReadTxn, deleted: list[plan.Key], caller: Caller) -> list[str]:
    """Return a warning for each key and join token that `end_access` revokes.

    Raises:
        Conflict: one of them is the caller's own key, so that a pipeline would lock itself out.
    """
    descendants = descendants_of(txn, deleted)
    require_other_key(descendants.keys, caller, "the account that made it")
    return [f"{title} ends with the account that made it" for title in descendants.titles(caller)]


def require_other_key(ending: Iterable[Key], caller: Caller, cause: str) -> None:
    """Raise Conflict if the caller is using one of the keys that would end with `cause`."""
    own_id = caller.login.credential if isinstance(caller, Principal) else ""
    for key in ending:
        if key.credential.id == own_id:
            raise Conflict(
                f"nothing was changed, because {key.title} would end with {cause}, and you are using it; let "
                "another maintainer or administrator rotate that robot first"
            )


def end_access(txn: ReadTxn, deleted: list[plan.Key]) -> list[ResourceWrite]:
    """Return the writes that revoke what deleted accounts have made, and that remove their grants."""
    descendants = descendants_of(txn, deleted)
    writes = without_keys(txn, descendants.keys)
    writes += [JOIN_TOKENS.write(token_id, None) for token_id in descendants.join_tokens]

    grantees = [key for key in deleted if key.kind not in _PROVIDER_KINDS]
    return writes + remove_grants(txn, grantees) if grantees else writes


def _robot_keys(txn: ReadTxn, is_selected: Callable[[Credential], bool]) -> list[Key]:
    keys = []
    for robot in all_robots(txn):
        keys += [Key(robot, credential) for credential in robot.credentials.values() if is_selected(credential)]
    return keys


def without_keys(txn: ReadTxn, keys: Iterable[Key]) -> list[ResourceWrite]:
    """Return the writes that remove some keys from their robots."""
    ids_by_robot = defaultdict[str, set[str]](set)
    for key in keys:
        ids_by_robot[key.account.resource].add(key.credential.id)

    writes = []
    for name, key_ids in ids_by_robot.items():
        stored = get_resource(txn, ROBOT.name, name)
        assert stored
        spec = msgspec.json.decode(stored.spec)
        kept = [credential for credential in credentials_of(spec) if credential.id not in key_ids]
        encoded = msgspec.json.encode(with_credentials(spec, kept))
        writes.append(ResourceWrite(ROBOT.name, name, encoded, stored.version, stored.owner))
    return writes
