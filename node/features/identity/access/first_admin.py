"""The creation of a new cluster's first administrator from `auth.initial_admin_password_file`."""

from __future__ import annotations

import asyncio
import logging

import msgspec

from consensus.state.commands.base import ResultStatus
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.auth.credentials import new_password, with_credentials
from node.auth.kinds import ROLE_BINDING, USER, RoleBinding, User
from node.config.loader import read_initial_password
from node.management.controllers import Controller, ControllerContext

NAME = "admin"
BINDING = "user-admin"  # The name that `meridian user create` would choose, so `meridian user delete` removes it.
OWNER = "first-admin"  # With an owner, `meridian apply --prune` does not delete the account.

log = logging.getLogger(__name__)


async def create_first_admin(context: ControllerContext) -> None:
    """Create the user `admin` if the cluster has never had a user. A deleted administrator therefore stays deleted."""
    if not context.config.auth.initial_admin_password_file or not await context.read_local(_has_never_had_users):
        return

    password = await asyncio.to_thread(read_initial_password, context.config)
    credential = await new_password(password, creator=f"system:{context.name}")
    user = with_credentials(msgspec.to_builtins(User()), [credential])
    binding = RoleBinding(subjects=(f"user:{NAME}",), role="admin", repositories=("**",))
    writes = (
        ResourceWrite(USER.name, NAME, msgspec.json.encode(user), expected=0, owner=OWNER),
        ResourceWrite(ROLE_BINDING.name, BINDING, msgspec.json.encode(binding), expected=0, owner=OWNER),
    )

    result = await context.proposer.propose(WriteResources(writes, unchanged={USER.name: 0}))
    if result.status is ResultStatus.DONE:
        log.info("first_admin_created", extra={"user": NAME})


def _has_never_had_users(txn: ReadTxn) -> bool:
    return txn.kind_mod_index(USER.name) == 0 and get_resource(txn, ROLE_BINDING.name, BINDING) is None


CONTROLLER = Controller("first-admin", create_first_admin)
