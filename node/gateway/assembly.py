"""The assembly of a gateway's services from its stores and the hooks of the features. The tests use it too."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from consensus.errors import StateRejected
from consensus.model.drills import is_for_drills
from consensus.model.names import Digest
from consensus.proposer import Proposer
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from node.access import UNAUTHENTICATED, UNRESTRICTED, NoAuthentication
from node.api.health import HealthProbe
from node.api.node_health import Health
from node.api.oci.context import AccessControl
from node.auth.administrators import keep_administrator
from node.cluster.client import ClusterClient
from node.cluster.inventory_db import inventory_file
from node.cluster.membership import MemberView
from node.cluster.this_member import ThisMember
from node.config.schema import Config
from node.features.loaded import GATEWAY_HOOKS, IMPACT_CHECKS, KINDS
from node.gateway.drill_traffic import marking_drills
from node.management.hooks import GatewayHooks, HookContext
from node.management.services import Services
from node.metadata.consistency import Consistency, LinearizableReader
from node.metadata.watch import StateWatch
from node.registry.integrity.table import CopyTable
from node.registry.integrity.verifier import PullVerifier
from node.registry.pulls import Pull, PullListener, audit_pull
from node.registry.service import Registry
from node.registry.upload_ids import UploadIds
from node.registry.upstreams import NO_UPSTREAMS
from node.resources.impact import ImpactEstimator
from node.resources.keys import KeyFiles, Keyring
from node.resources.kinds import ResourceKind
from node.resources.service import ResourceService
from node.runtime.identity import NodeIdentity
from node.runtime.launch import ACTIVITY_FILE, CHECKED_COPIES_FILE, THROTTLE_FILE, ProcessSpec
from node.schemas.scrub import scrub_file
from node.storage.base import NodeStore
from node.telemetry.audit import Auditor, no_audit
from replication.stores import UploadStore

if TYPE_CHECKING:
    from node.gateway.cluster_wiring import ClusterServices


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayInputs:
    """The stores and connections on which a gateway is built. `cluster` is None on a standalone node."""

    launch: ProcessSpec
    identity: NodeIdentity
    health: Health
    state: StateReader
    watch: StateWatch
    consistency: Consistency
    proposer: Proposer
    blobs: NodeStore
    uploads: UploadStore
    cluster: ClusterServices | None = None
    audit: Auditor = no_audit
    kinds: Sequence[ResourceKind[Any]] = KINDS


@dataclass(frozen=True, slots=True)
class Gateway:
    """Everything behind a gateway's APIs. `access_control` applies to the clients of the OCI API."""

    inputs: GatewayInputs
    services: Services
    access_control: AccessControl
    probe: HealthProbe
    hooks: Sequence[GatewayHooks]


async def assemble_gateway(inputs: GatewayInputs, stack: AsyncExitStack) -> Gateway:
    """Create a gateway's services, and start the hooks of the features. Closing `stack` stops them.

    Raises:
        ValueError: no feature checks admission, or two features provide a hook that only one may provide.
    """
    services: Services
    launch = inputs.launch
    cluster = inputs.cluster.cluster if inputs.cluster else _standalone_client(launch.config, inputs.blobs)
    context = HookContext(
        launch=launch,
        state=inputs.state,
        state_watch=inputs.watch,
        read=LinearizableReader(inputs.consistency),
        proposer=inputs.proposer,
        health=inputs.health.table,
        this_member=cluster.this_member,
        blobs=inputs.blobs,
        replicator=inputs.cluster.replicator if inputs.cluster else None,
        stack=stack,
        services=lambda: services,
    )
    hooks = [create_hooks(context) for create_hooks in GATEWAY_HOOKS]

    refusal = _combine_refusals(inputs, hooks)
    probe = HealthProbe(
        inputs.health,
        inputs.consistency,
        inputs.state,
        refusal=refusal,
        withdrawal=_first_reason([hook.withdrawal for hook in hooks if hook.withdrawal]),
        has_peers=lambda: bool(cluster.others),
    )
    registry = _create_registry(inputs, hooks, cluster, _create_verifier(inputs, stack))
    stack.push_async_callback(registry.intents.close)
    stack.push_async_callback(registry.close)
    services = _create_services(inputs, registry, cluster, probe, refusal)

    issue_token = None
    if launch.config.auth.mode == "none":
        services = replace(services, authenticator=NoAuthentication(UNRESTRICTED))
    else:
        from node.gateway.auth_wiring import with_authentication

        throttle_file = Path(launch.runtime, THROTTLE_FILE)
        services, issue_token = with_authentication(
            services,
            inputs.consistency,
            stack,
            throttle_file,
            inputs.identity.upload_secret,
            signing_seed=launch.signing_seed,
        )

    for hook in hooks:
        if hook.on_start:
            await hook.on_start()

    on_pull = _pull_emitter(inputs.audit, services.audit, hooks)
    access_control = AccessControl(services.authenticator, issue_token, services.audit, refusal, on_pull)
    return Gateway(inputs, services, access_control, probe, hooks)


def only_hook[T](candidates: Iterable[T | None]) -> T | None:
    """Return the one candidate that is not None, or None. Raises ValueError if there are several."""
    provided = [hook for hook in candidates if hook is not None]
    if len(provided) > 1:
        raise ValueError(f"only one feature may provide this gateway hook, but there are several: {provided}")
    return provided[0] if provided else None


def _standalone_client(config: Config, blobs: NodeStore) -> ClusterClient:
    member = ThisMember(config.node.name, config.node.region, state=config.data / "state", blobs=blobs, replicator=None)
    return ClusterClient(member, (), None)


def _create_verifier(inputs: GatewayInputs, stack: AsyncExitStack) -> PullVerifier:
    launch = inputs.launch
    table = CopyTable(Path(launch.runtime, CHECKED_COPIES_FILE), launch.incarnation)
    stack.callback(table.close)

    def parts_of(digest: Digest) -> bytes:
        with suppress(StateRejected, sqlite.Error):
            if facts := inputs.state.read_blocking(lambda txn: txn.blob_metadata(digest)):
                return facts.parts
        return b""

    verifier = PullVerifier(inputs.blobs, table, scrub_file(launch.config.data / "state"), parts_of)
    stack.push_async_callback(verifier.close)
    return verifier


def _create_registry(
    inputs: GatewayInputs, hooks: Sequence[GatewayHooks], cluster: ClusterClient, verifier: PullVerifier
) -> Registry:
    admission = only_hook(hook.admission for hook in hooks)
    if admission is None:
        raise ValueError("no feature checks admission, so the gateway would ignore the stored policies")

    return Registry(
        views=inputs.state,
        watch=inputs.watch,
        proposer=inputs.proposer,
        blobs=inputs.blobs,
        uploads=inputs.uploads,
        upload_ids=UploadIds(inputs.identity.node_id, inputs.identity.upload_secret),
        config=inputs.launch.config,
        health=inputs.health.table,
        admission=admission,
        cluster=cluster,
        upstreams=only_hook(hook.upstreams for hook in hooks) or NO_UPSTREAMS,
        consistency=inputs.consistency,
        remote=inputs.cluster.remote if inputs.cluster else None,
        verifier=verifier,
    )


def _create_services(
    inputs: GatewayInputs, registry: Registry, cluster: ClusterClient, probe: HealthProbe, refusal: Callable[[], str]
) -> Services:
    config = inputs.launch.config
    read = LinearizableReader(inputs.consistency)
    keyring = Keyring(KeyFiles(config), read, inputs.proposer, cluster)
    resources = ResourceService(
        inputs.kinds,
        read=read,
        proposer=inputs.proposer,
        keyring=keyring,
        config=config,
        cluster=cluster,
        impact=ImpactEstimator(IMPACT_CHECKS, cluster),
        approve=partial(keep_administrator, read),
    )

    return Services(
        config=config,
        read=read,
        state=inputs.state,
        state_watch=inputs.watch,
        inventory=inventory_file(config, inputs.launch.incarnation) if config.is_member else None,
        proposer=inputs.proposer,
        registry=registry,
        resources=resources,
        this_member=cluster.this_member,
        cluster=cluster,
        members=inputs.cluster.members if inputs.cluster else MemberView(config),
        metadata=inputs.health.metadata,
        keyring=keyring,
        node_status=inputs.health.report,
        stopping=asyncio.Event(),
        check_health=partial(probe, local=False),
        health_checks=inputs.health.checks,
        reported_checks=inputs.health.reported_checks,
        store_refusal=inputs.health.store_refusal,
        client_refusal=refusal,
        activity_file=Path(inputs.launch.runtime, ACTIVITY_FILE),
        started_ms=inputs.launch.started_ms,
        authenticator=NoAuthentication(UNAUTHENTICATED),
        audit=marking_drills(inputs.audit, inputs.state),
    )


def _combine_refusals(inputs: GatewayInputs, hooks: Sequence[GatewayHooks]) -> Callable[[], str]:
    """Return the function that gives the first reason to refuse all clients. A standalone node never has one."""
    if inputs.cluster is None:
        return lambda: ""
    return _first_reason([inputs.health.store_refusal, *(hook.refusal for hook in hooks if hook.refusal)])


def _first_reason(checks: Sequence[Callable[[], str]]) -> Callable[[], str]:
    """Return a function that returns the first result of the checks that is not empty, or ""."""

    def first_reason() -> str:
        for check in checks:
            if reason := check():
                return reason
        return ""

    return first_reason


def _pull_emitter(audit: Auditor, drill_audit: Auditor, hooks: Sequence[GatewayHooks]) -> PullListener:
    """Return the function that passes a pull to its readers. Only drills need the slower auditor that marks them."""
    listeners = [hook.on_pull for hook in hooks if hook.on_pull]

    def emit(pull: Pull) -> None:
        audit_pull(drill_audit if is_for_drills(pull.repository) else audit, pull)
        for listener in listeners:
            listener(pull)

    return emit
