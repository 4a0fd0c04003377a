"""The controllers that record the initial settings, and that log the configuration keys which are then ignored."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

import msgspec

from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import get_membership
from consensus.system.backoff import Backoff
from node.cluster.settings import (
    INITIAL_SETTINGS_KIND,
    SETTINGS_KINDS,
    SettingValues,
    initial_settings,
)
from node.features.placement.settings.api import IgnoredKey, MemberSettings, ignored_keys, query_members
from node.management.controllers import Controller, ControllerContext
from node.resources.kinds import SINGLETON_NAME

MIN_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 5.0

log = logging.getLogger(__name__)


async def safest_configured(context: ControllerContext) -> SettingValues | None:
    """Return the safest values in all members' configurations, or None if a member has not reported its own."""
    replies = await query_members(context.config, context.cluster)
    reported = {reply.member: reply.values for reply in replies if isinstance(reply, MemberSettings)}

    expected = {reply.member for reply in replies}
    if membership := await context.read_local(get_membership):  # The client's list of members may lag behind the state.
        expected.update(member.name for member in membership.members)
    return SettingValues.safest(reported.values()) if expected <= reported.keys() else None


async def record_initial_settings(context: ControllerContext) -> None:
    """Record the initial values as soon as all members respond, unless they have been recorded before."""
    backoff = Backoff(MIN_RETRY_SECONDS, MAX_RETRY_SECONDS)
    while await context.read_local(initial_settings) is None:
        if values := await safest_configured(context):
            write = ResourceWrite(INITIAL_SETTINGS_KIND, SINGLETON_NAME, msgspec.json.encode(values), expected=0)
            await context.propose(WriteResources((write,), unchanged={}))
            log.info("settings_recorded", extra={"copies": values.default_copies, "seconds": values.gc_grace_seconds})
            return
        await asyncio.sleep(backoff.next_delay())


async def log_ignored_keys(context: ControllerContext) -> None:
    """Warn about each key of this node's configuration that differs from the value in effect, until cancelled."""
    own_settings = MemberSettings.from_config(context.config)
    logged: list[IgnoredKey] = []
    async for _ in context.watch(*SETTINGS_KINDS):
        current = await context.read_local(partial(ignored_keys, own_settings))
        for ignored in current:
            if ignored not in logged and ignored.configured != ignored.effective:
                reason = f"the cluster uses {ignored.effective:.10g}: set {ignored.field} in ClusterSettings instead"
                log.warning("setting_ignored", extra={"key": ignored.key, "reason": reason})
        logged = current


RECORDER = Controller("initial-settings", record_initial_settings)
REPORTER = Controller("ignored-settings", log_ignored_keys, on_every_member=True)
