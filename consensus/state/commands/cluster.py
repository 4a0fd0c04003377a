"""The commands for client sessions, the lease roster, the cluster version and checks of the state."""

from __future__ import annotations

from consensus.state.commands.base import COSTLY, Command, Index, Label, Limit


class RegisterProposer(Command, frozen=True):
    """A command that opens a client session for a process that will propose commands.

    The index of this entry becomes the proposer's id. `name` is only a human-readable label.
    """

    cost = COSTLY
    limits = Limit.NONE

    name: Label


class AddLeaseHolder(Command, frozen=True):
    """A command that adds a member to the lease roster, so that it can be granted read leases.

    It is a no-op if the member is already listed.
    """

    cost = COSTLY
    limits = Limit.NONE

    member: Label


class RemoveLeaseHolder(Command, frozen=True):
    """A command that removes a member from the lease roster, so that it is granted no more read leases.

    It is a no-op if the member is not listed.
    """

    cost = COSTLY
    limits = Limit.NONE

    member: Label


class RaiseClusterVersion(Command, frozen=True):
    """A command that migrates the state to `version`. It is a no-op if the cluster version is already that high."""

    cost = COSTLY
    limits = Limit.NONE

    version: Index


class CheckState(Command, frozen=True):
    """A command that makes every member hash its state at this entry's index (see `consensus.db.check`)."""

    cost = COSTLY
    limits = Limit.NONE
