"""The controller that replaces the keys of a removed member, and the report of what remains to be replaced.

Both depend only on the state (see `node.features.operations.members.exposed_keys`). The work therefore continues after
a change of leader, and follows every kind of removal, including a recovery from the loss of the quorum.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from consensus.state.commands.usage import DAY_MS
from consensus.state.read.cluster import get_membership
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.auth.join_tokens import short_id
from node.config.schema import Config
from node.features.identity.audit.checkpoints import new_key
from node.features.operations.enrollment import authority
from node.features.operations.enrollment.authority import Authority, StoredCa, get_authority
from node.features.operations.enrollment.tokens import read_tokens
from node.features.operations.members import exposed_keys
from node.features.operations.members.exposed_keys import ExposedKeys, is_exposed, membership_to_cover
from node.management.controllers import Controller, ControllerContext
from node.management.operation import operation
from node.management.services import Services
from node.metadata.watch import MEMBERSHIP
from node.pki.ca import CertificateAuthority
from node.resources.kinds import ResourceKind
from node.schemas.api import ApiRequest

log = logging.getLogger(__name__)


async def replace_after_removals(context: ControllerContext) -> None:
    """Replace the exposed keys after each removal, until cancelled."""
    if context.config.is_member:
        async for _ in context.watch(MEMBERSHIP, authority.AUTHORITIES.name):
            await replace_exposed_keys(context)


async def replace_exposed_keys(context: ControllerContext) -> None:
    """Replace the secret key and the shared signing key, and start a rotation of the CA, as far as they are exposed.

    Raises:
        SecretUnavailable, Conflict: too few voters are reachable, or an operator has changed the CA meanwhile.
    """
    config = context.config
    is_new_cluster = authority.new_ca_file(config).exists()
    if is_new_cluster and not await context.read_local(lambda txn: get_authority(txn, config.cluster.id)):
        return  # `Renewal` first records that the former members of a converted cluster need no new keys.

    if membership := await context.read_local(membership_to_cover):
        replacement = await exposed_keys.replace_keys(context.read_local, context.proposer, context.keyring, membership)
        await exposed_keys.store_replacement(context.proposer, replacement)
        log.info("keys_replaced")

    current = await context.read_local(partial(_exposed_authority, config))
    if current and not current.is_rotating and not current.signer.is_supplied:
        new = await StoredCa.encrypt(CertificateAuthority.create(config.cluster.id), context.keyring)
        new = replace(new, inherited_id=current.signer.token_id)
        await authority.store_authority(context.proposer, replace(current, next=new))


def _exposed_authority(config: Config, txn: ReadTxn) -> Authority | None:
    """Return the CAs if the members trust one whose key a removed member has."""
    current = get_authority(txn, config.cluster.id)
    return current if current and any(is_exposed(txn, ca.key) for ca in current.trusted) else None


@operation("GET", f"/{exposed_keys.PATH}", Action.INSPECT)
async def get_exposed_keys(services: Services, _: ApiRequest) -> ExposedKeys:
    """List the keys and secrets that the disk of a removed member has, and that are still in use."""
    exposed = await services.read(partial(_read_exposed, services.resources.kinds.values()))
    current = await services.read(partial(_exposed_authority, services.config))
    if current is None:
        return exposed

    waiting = await authority.waiting_for(current, services.config, services.cluster) if current.is_rotating else {}
    unreachable = tuple(name for name, reason in waiting.items() if reason == authority.NOT_RESPONDING)
    return replace(exposed, ca=True, ca_is_supplied=current.trusted[-1].is_supplied, unreachable=unreachable)


def _read_exposed(kinds: Iterable[ResourceKind[Any]], txn: ReadTxn) -> ExposedKeys:
    membership = get_membership(txn)
    if membership is None or not membership.revocation_mark:
        return ExposedKeys()

    token_ids = []
    for token_id, token in read_tokens(txn).items():
        can_admit_a_node = not (token.has_expired or token.key)
        if can_admit_a_node and token.revocation_mark != membership.revocation_mark:
            token_ids.append(short_id(token_id))

    return ExposedKeys(
        cluster_keys=membership_to_cover(txn) is not None,
        join_tokens=tuple(token_ids),
        secrets=tuple(_exposed_resources(txn, kinds)),
        audit_key=new_key(txn, since_ms=clock.cluster_ms() - 7 * DAY_MS),
    )


def _exposed_resources(txn: ReadTxn, kinds: Iterable[ResourceKind[Any]]) -> Iterator[str]:
    for kind in kinds:
        for stored in list_resources(txn, kind.name) if kind.secret_fields else ():
            spec = msgspec.json.decode(stored.spec)
            if any(is_exposed(txn, spec[field]) for field in spec.keys() & kind.secret_fields):
                yield f"{kind.name} {stored.name}"


CONTROLLER = Controller("key-replacement", replace_after_removals, needs_store=False)
