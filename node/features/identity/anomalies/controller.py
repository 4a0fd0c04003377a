"""The controller that feeds the detector. It keeps the profiles in a file on every member, and not in the log."""

import asyncio
import re
import zlib
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.names import RepositoryName
from consensus.state.commands.scans import Notice, RecordNotices
from consensus.state.read.events import Event, anchor, latest_cursor, tag_history
from consensus.state.read.view import ReadTxn
from consensus.system import atomic_file, clock
from node.cluster.calls import MemberContext, peer_call
from node.cluster.client import ClusterClient
from node.cluster.settings import current_settings
from node.features.identity.anomalies.detector import (
    RELEASE_TAG,
    TAG_EVENTS,
    ActivityAlarm,
    ActivityDetector,
    PrincipalProfile,
)
from node.features.identity.anomalies.metrics import UNUSUAL_ACTIVITY
from node.features.identity.anomalies.summary import (
    ActivityCursor,
    ActivitySummary,
    MemberActivity,
    recent_activity,
    summarize,
)
from node.management.controllers import Controller, ControllerContext
from node.management.events import read_new_events
from node.schemas.base import Schema
from node.schemas.replication import MAX_BODY_BYTES
from node.telemetry.audit import AuditRecord

INTERVAL_SECONDS = 10.0
SAVE_SECONDS = 300.0
MAX_EVENTS = 10_000  # Per interval. Older ones are skipped.
PROFILES_FILE = "activity-profiles"


class SavedProfiles(Schema, frozen=True):
    """The profiles as compressed MessagePack."""

    content: bytes


class _ReleaseChange(NamedTuple):
    """The `tag.set` event of a release tag, and the tag's earlier events, newest first."""

    event: Event
    earlier: list[Event]


class _Changes(NamedTuple):
    """The new events up to `cursor`. `trimmed_ms` is the time of the last event that has been trimmed."""

    cursor: int
    records: list[AuditRecord]
    releases: list[_ReleaseChange]
    trimmed_ms: int


@peer_call("anomalies/profiles")
async def save_profiles(context: MemberContext, saved: SavedProfiles) -> MemberActivity:
    """Store the leader's profiles, with which this member continues if it becomes the leader."""
    with suppress(OSError):  # If the disk is full, the member keeps the older ones.
        await asyncio.to_thread(atomic_file.put, context.this_member.state_dir.parent / PROFILES_FILE, saved.content)
    return MemberActivity(context.this_member.member, context.this_member.region)


async def detect(context: ControllerContext) -> None:
    """Report the unusual activity of all members, starting now."""
    profiles = await _load_profiles(context.config.data / PROFILES_FILE)
    detector = ActivityDetector(profiles)
    event_cursor = await context.read_local(latest_cursor)
    member_cursors: dict[str, ActivityCursor] = {}
    save_at = clock.monotonic() + SAVE_SECONDS
    has_changed = False

    while True:
        settings = await context.read_local(current_settings)
        policy = settings.anomalies
        detector.learning_ms = 1000 * policy.learning_seconds
        detector.ignored = policy.ignored_principals

        changes = await context.read_local(partial(_read_changes, event_cursor))
        event_cursor = changes.cursor

        members = [context.this_member.member, *context.cluster.others] if policy.enabled else []
        member_cursors = {member: member_cursors.get(member, ActivityCursor()) for member in members}
        replies = await _fetch_activity(context.cluster, member_cursors)
        if replies:
            summaries = summarize(changes.records)
            for reply in replies:
                member_cursors[reply.member] = reply.cursor
                summaries += reply.summaries
            for alarm in _observe(detector, summaries, changes):
                await _record_alarm(context, alarm)
            has_changed |= bool(summaries)

        if has_changed and clock.monotonic() >= save_at:
            saved = await asyncio.to_thread(_pack, list(profiles.items()))
            await context.cluster.call_all(save_profiles, saved)
            save_at = clock.monotonic() + SAVE_SECONDS
            has_changed = False
        await asyncio.sleep(INTERVAL_SECONDS)


async def _load_profiles(file: Path) -> dict[str, PrincipalProfile]:
    """Return the saved profiles, or none if the file is missing or damaged."""
    try:
        compressed = await asyncio.to_thread(file.read_bytes)
        return msgspec.msgpack.decode(zlib.decompress(compressed), type=dict[str, PrincipalProfile])
    except (FileNotFoundError, zlib.error, *DECODE_ERRORS):
        return {}


async def _fetch_activity(cluster: ClusterClient, cursors: dict[str, ActivityCursor]) -> list[MemberActivity]:
    """Return the activity of each reachable member since its cursor."""
    calls = [cluster.call_each([member], recent_activity, cursor) for member, cursor in cursors.items()]
    replies = await asyncio.gather(*calls)
    return [reply for (reply,) in replies if isinstance(reply, MemberActivity)]


def _observe(detector: ActivityDetector, summaries: list[ActivitySummary], changes: _Changes) -> list[ActivityAlarm]:
    alarms = []
    for summary in summaries:
        alarms += detector.observe(summary, clock.cluster_ms())
    for release in changes.releases:
        alarms += detector.observe_tag(release.event, release.earlier, changes.trimmed_ms)
    return alarms


async def _record_alarm(context: ControllerContext, alarm: ActivityAlarm) -> None:
    resource = _printable(f"{alarm.signal}/{alarm.principal}")
    detail = _printable(alarm.reason)
    repository = RepositoryName(alarm.repository) if alarm.repository else None
    notice = Notice("activity.unusual", detail[:1000], resource=resource[:255], other_repository=repository)
    await context.propose_or_raise(RecordNotices((notice,)))
    UNUSUAL_ACTIVITY.labels(alarm.signal).inc()


def _printable(text: str) -> str:
    return re.sub("[^ -~]", "?", text)


def _read_changes(after: int, txn: ReadTxn) -> _Changes:
    latest = latest_cursor(txn)
    events = read_new_events(txn, max(after, latest - MAX_EVENTS), types="", limit=MAX_EVENTS).events

    records = []
    releases = []
    for event in events:
        records.append(
            AuditRecord(time="", type=event.type, principal=event.actor, address=event.address, region=event.region)
        )
        sets_release = event.type == "tag.set" and RELEASE_TAG.fullmatch(event.tag)
        if sets_release and not event.actor.startswith("system:"):
            earlier = tag_history(txn, event.repository, event.tag, before=event.cursor, limit=TAG_EVENTS)
            releases.append(_ReleaseChange(event, earlier))
    return _Changes(latest, records, releases, trimmed_ms=anchor(txn).time_ms)


def _pack(profiles: list[tuple[str, PrincipalProfile]]) -> SavedProfiles:
    """Compress the profiles. If they do not fit in one request, leave out those that were used least recently."""
    content = zlib.compress(msgspec.msgpack.encode(dict(profiles)))
    if len(content) < 0.7 * MAX_BODY_BYTES:  # This leaves room for base64.
        return SavedProfiles(content)

    left_out = len(profiles) // 4 + 1
    return _pack(profiles[left_out:])


CONTROLLER = Controller("anomalies", detect)
