"""The cost of applying each command, as far as it is known before the command is proposed.

The cost of a *cheap* command is bounded by its size. Any other command is *costly*: it may read or write many rows that
it does not list. A new type of command is costly until it is added here.

A push or a deletion of a manifest is nearly always cheap, but that depends on the state when it is applied. It is first
proposed with `Actor.cheap_only`. If the state machine would have to do more, it changes nothing and returns TOO_COSTLY,
and the command is proposed again as a costly one. Unlike an estimate, this cannot be out of date.
"""

from __future__ import annotations

from consensus.model.projects import PROJECT_KIND
from consensus.state import commands
from consensus.state.commands import Command
from consensus.state.intents.commands import OpenIntent, RecordPendingBlob
from consensus.state.repositories.commands import DeleteRepository
from consensus.state.scans.commands import AssignJobs

# One unit of cost is about 0.1 ms, which is the time that it takes to record a blob or to move a tag.
_REFERENCES_PER_UNIT = 10
_BYTES_PER_UNIT = 8192
_RESOURCE_COMMAND_UNITS = 50

_ACCESS_KINDS = {PROJECT_KIND, "RoleBinding", "Robot", "WorkloadIdentity", "User", "ExternalUser", "Group"}
_WITHOUT_EVENTS = (
    commands.RecordBlobs,
    commands.MountBlob,
    commands.MountBlobIfUnchanged,
    OpenIntent,
    RecordPendingBlob,
    commands.StageContent,
    commands.MoveWebhookCursor,
)
_CHEAP = (
    *_WITHOUT_EVENTS,
    commands.DeleteTag,
    commands.DeleteBlob,
    commands.DeleteManifest,
    commands.WriteResources,  # Only administrators can write a quota, which counts the content of its repositories.
    AssignJobs,
)


def may_be_cheap(command: Command) -> bool:
    """Return whether the command is cheap, or can be proposed with `Actor.cheap_only`."""
    if isinstance(command, commands.PutManifest):
        return command.content is not None
    return isinstance(command, _CHEAP)


def cost_of(command: Command) -> int:
    """Return the units of cost that follow from the command's size."""
    match command:
        case commands.PutManifest():
            references = len(command.facts.blobs) + len(command.facts.manifests)
            return 1 + len(command.tags) + references // _REFERENCES_PER_UNIT + command.size_bytes // _BYTES_PER_UNIT
        case commands.RecordBlobs():
            return len(command.blobs)
        case commands.StageContent():
            return 1 + len(command.content) // _BYTES_PER_UNIT
        case commands.WriteResources():
            size_bytes = sum(len(write.spec or b"") for write in command.writes)
            return _RESOURCE_COMMAND_UNITS + len(command.writes) + size_bytes // _BYTES_PER_UNIT
        case commands.DeleteManifest():
            return 4
        case AssignJobs():
            return 1 + len(command.jobs)
    return 1


def changes_access(command: Command) -> bool:
    """Return whether the command changes only accounts, their credentials, and their roles."""
    return isinstance(command, commands.WriteResources) and all(write.kind in _ACCESS_KINDS for write in command.writes)


def can_flood_events(command: Command) -> bool:
    """Return whether repeating the command can create any number of events.

    A tag, a manifest or a resource can be deleted only once, and its creation has been counted.
    """
    if isinstance(command, commands.WriteResources):
        return any(write.spec is not None for write in command.writes)
    if isinstance(command, commands.MoveTags):
        return not command.only_deletes
    return not isinstance(command, (*_WITHOUT_EVENTS, commands.DeleteTag, commands.DeleteManifest, DeleteRepository))
