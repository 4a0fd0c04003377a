"""Describes the formats and public names of this build, so that they can be compared with those of a release.

A description maps a path, such as `kind Quota.max_tags`, to its type and default. Each value of an enumeration has a
path of its own. The names of classes and modules are left out, so code can be renamed and moved.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator

import click
import msgspec
from msgspec import inspect

from consensus.state.commands import Command, CommandResult, Envelope
from consensus.state.events import EventType
from node.cli.main import cli
from node.cluster.calls import MEMBER_CALLS
from node.config.schema import Config
from node.features.loaded import INTERNAL_KINDS, KINDS, OPERATIONS, PEER_CALLS
from node.gateway.initial_metrics import create_collectors
from node.registry.durability.replica import COPY_CALLS
from node.registry.intents.holder import INTENT_CALLS
from node.resources.keys import KEY_CALLS

Descriptions = Iterator[tuple[str, str]]

REQUIRED = ", required"
PRESENT = "exists"
UNSTABLE_COMMANDS = ("lab", "local")

# The types that are stored or sent, and that no list of commands, kinds, calls or operations reaches.
TYPES = {
    "log membership": "consensus.model.members:Membership",
    "state advisory feed": "node.features.security.advisories.feeds:Feed",
    "state advisory task": "node.features.security.advisories.feeds:AdvisoryTask",
    "state audit checkpoint": "node.features.identity.audit.checkpoints:AuditCheckpoint",
    "state authority": "node.features.operations.enrollment.authority:Authority",
    "state backup status": "node.features.operations.backup.schedule:ScheduleStatus",
    "state cataloger": "node.features.security.scanning.catalogers:CatalogerChoice",
    "state VEX withdrawals": "node.features.security.scanning.suppression.withdrawals:Withdrawals",
    "state VEX index link": "node.features.security.scanning.suppression.withdrawals:IndexLink",
    "state credential": "node.auth.credentials:Credential",
    "state drain": "node.cluster.drains:Drain",
    "state drill": "node.features.operations.drills.schemas:DrillRun",
    "state external report": "node.features.security.scanning.results:ExternalReport",
    "state initial settings": "node.cluster.settings:SettingValues",
    "state join token": "node.features.operations.enrollment.tokens:StoredToken",
    "state key use": "node.features.identity.access.last_use:_LoggedUse",
    "state layer": "node.features.security.inspection.packages.layer:LayerCatalog",
    "state matches": "node.features.security.inspection.model:PackageMatches",
    "state reservation": "node.resources.origins:Reservation",
    "state retention run": "node.features.lifecycle.retention.runs:RetentionRun",
    "state scan": "node.features.security.scanning.results:ScanResult",
    "state signature": "node.features.security.scanning.results:SignatureResult",
    "state signing key": "node.auth.signing_keys:SigningKey",
    "state store": "node.cluster.stores:MemberStore",
    "file alarm": "node.runtime.alarm:Alarm",
    "file audit": "node.telemetry.audit:AuditRecord",
    "file backup": "node.features.operations.backup.archive:BackupManifest",
    "file etcd": "consensus.cluster_log:_EtcdFile",
    "file fingerprint": "consensus.raft.identity:_FingerprintData",
    "file identity": "node.runtime.identity:_IdentityFile",
    "file member": "consensus.raft.identity:StoredIdentity",
    "file pending record": "node.registry.intents.pending:_StoredRecord",
    "file store": "node.storage.bucket.identity:_StoreMarker",
    "file store owner": "node.cluster.store_owner:StoreOwner",
    "file usage": "node.features.lifecycle.usage.usage_file:UsageBatch",
    "etcd floor": "consensus.etcd.keys:Floor",
    "etcd term": "consensus.etcd.keys:Term",
    "peer blob batch": "replication.peers.messages:BlobBatchRequest",
    "peer hello": "consensus.raft.discovery:Hello",
    "peer inventory": "replication.peers.inventory:InventoryPage",
    "peer join reply": "node.features.operations.enrollment.tokens:JoinReply",
    "peer join request": "node.features.operations.enrollment.tokens:JoinRequest",
    "peer lease grant": "consensus.leases.messages:LeaseGrant",
    "peer lease request": "consensus.leases.messages:LeaseRequest",
    "peer stable index": "consensus.leases.messages:StableIndex",
    "token access": "node.auth.tokens:_Claims",
    "token join": "node.features.operations.enrollment.tokens:Token",
}


def describe_formats() -> dict[str, str]:
    """Return the description of this build."""
    described = dict(_public_names())
    for path, root in _root_types().items():
        described.update(describe_type(path, inspect.type_info(root)))
    return described


def incompatibilities(released: dict[str, str], current: dict[str, str]) -> list[str]:
    """Return the paths that were removed or changed, and the required fields that were added to a released type."""
    problems = []
    for path, description in released.items():
        if current.get(path) != description:
            problems.append(f"{path}: was {description}; is {current.get(path, 'missing')}")
    for path in sorted(current.keys() - released.keys()):
        parent = path.rpartition(".")[0]
        if parent in released and current[path].endswith(REQUIRED):
            problems.append(f"{path}: is new and has no default")
    return problems


def _root_types() -> dict[str, object]:
    types = {path: pkgutil.resolve_name(name) for path, name in TYPES.items()}
    types |= {"log envelope": Envelope[Command], "log result": CommandResult, "event type": EventType}
    types |= {f"log {command.__struct_config__.tag}": command for command in Command.__subclasses__()}
    types |= {f"kind {kind.name}": kind.spec_type for kind in KINDS}
    for calls in (MEMBER_CALLS, PEER_CALLS, KEY_CALLS, COPY_CALLS, INTENT_CALLS):
        for call in calls:
            path = call.path.removeprefix("/meridian/peer/")
            types[f"peer {path} request"] = call.request_type
            types[f"peer {path} reply"] = call.reply_type
    for operation in OPERATIONS:
        types[f"api {operation.name} request"] = operation.request_type
        types[f"api {operation.name} response"] = operation.response_type
    return types


def _public_names() -> Descriptions:
    for operation in OPERATIONS:
        yield f"api {operation.name}", f"{operation.method} {operation.path} {operation.status}"
    for kind in INTERNAL_KINDS:
        yield f"kind {kind.name}", "internal"
    for section, keys in msgspec.to_builtins(Config()).items():
        for key in keys:
            yield f"config {section}.{key}", PRESENT
    for metric in create_collectors():
        (family,) = metric.describe()
        yield f"metric {family.name}", family.type
        for label in metric._labelnames:
            yield f"metric {family.name}.{label}", PRESENT
    yield from _command_line("meridian", cli)


def _command_line(path: str, command: click.Command) -> Descriptions:
    yield path, PRESENT
    for option in command.params:
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                yield f"{path} {name}", "flag" if option.is_flag else "option"

    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            if subcommand and not (command is cli and name in UNSTABLE_COMMANDS):
                yield from _command_line(f"{path} {name}", subcommand)


def describe_type(path: str, info: inspect.Type, suffix: str = "", parents: tuple[int, ...] = ()) -> Descriptions:
    """Describe a type and everything in it. `parents` has the ids of the enclosing types, which ends a recursion."""
    alternatives = _alternatives(info)
    names = {type(alternative).__name__.removesuffix("Type").lower() for alternative in alternatives}
    yield path, " or ".join(sorted(names)) + suffix

    for alternative in alternatives:
        if id(alternative) not in parents:
            tag = getattr(alternative, "tag", None) if len(alternatives) > 1 else None
            yield from _contents(f"{path}({tag})" if tag else path, alternative, (*parents, id(alternative)))


def _alternatives(info: inspect.Type) -> list[inspect.Type]:
    if isinstance(info, inspect.Metadata):
        return _alternatives(info.type)
    if isinstance(info, inspect.UnionType):
        return [alternative for member in info.types for alternative in _alternatives(member)]
    return [info]


def _contents(path: str, info: inspect.Type, parents: tuple[int, ...]) -> Descriptions:
    match info:
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType() | inspect.TypedDictType():
            is_array = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
            for position, field in enumerate(info.fields):
                name = f"{position}-{field.encode_name}" if is_array else field.encode_name
                yield from describe_type(f"{path}.{name}", field.type, _default(field), parents)
        case inspect.CollectionType():
            yield from describe_type(f"{path}[]", info.item_type, "", parents)
        case inspect.DictType():
            yield from describe_type(f"{path}[]", info.value_type, "", parents)
        case inspect.TupleType():
            for position, item in enumerate(info.item_types):
                yield from describe_type(f"{path}.{position}", item, REQUIRED, parents)
        case inspect.EnumType():
            yield from ((f"{path}={member.value}", PRESENT) for member in info.cls)
        case inspect.LiteralType():
            yield from ((f"{path}={value}", PRESENT) for value in info.values)


def _default(field: inspect.Field) -> str:
    if field.required:
        return REQUIRED
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if value is msgspec.NODEFAULT or value is msgspec.UNSET or isinstance(value, msgspec.Struct):
        return ", optional"  # The fields of a struct have their own defaults.
    return f", default {msgspec.json.encode(value, enc_hook=str, order='deterministic').decode()}"
