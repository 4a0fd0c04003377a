"""The controller that feeds the detector. It keeps the profiles in a file on every member, and not in the log."""

import asyncio
import re
import zlib
from contextlib import suppress
from functools import partial

import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.state.events import Event, anchor, latest_cursor, tag_history
from consensus.state.scans.commands import Notice, RecordNotices
from consensus.state.view import ReadTxn
from consensus.system import atomic_file, clock
from node.cluster.calls import MemberContext, peer_call
from node.features.identity.anomalies.api import POLICY, AnomalyPolicy
from node.features.identity.anomalies.detector import RELEASE_TAG, TAG_EVENTS, ActivityDetector, PrincipalProfile
from node.features.identity.anomalies.metrics import UNUSUAL_ACTIVITY
from node.features.identity.anomalies.summary import ActivityCursor, MemberActivity, recent_activity, summarize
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


@peer_call("anomalies/profiles")
async def save_profiles(context: MemberContext, saved: SavedProfiles) -> MemberActivity:
    """Store the leader's profiles, with which this member continues if it becomes the leader."""
    with suppress(OSError):  # If the disk is full, the member keeps the older ones.
        await asyncio.to_thread(atomic_file.put, context.this_member.state_dir.parent / PROFILES_FILE, saved.content)
    return MemberActivity(context.this_member.member, context.this_member.region)


async def detect(context: ControllerContext) -> None:
    """Report the unusual activity of all members, starting now."""
    cluster = context.cluster
    profiles = dict[str, PrincipalProfile]()
    cursors = dict[str, ActivityCursor]()
    with suppress(FileNotFoundError, zlib.error, *DECODE_ERRORS):
        content = zlib.decompress(await asyncio.to_thread((context.config.data / PROFILES_FILE).read_bytes))
        profiles = msgspec.msgpack.decode(content, type=dict[str, PrincipalProfile])
    detector = ActivityDetector(profiles)
    after = await context.read(latest_cursor)
    save_at = clock.monotonic() + SAVE_SECONDS
    has_changed = False
    while True:
        policy = await context.read(POLICY.get) or AnomalyPolicy()
        after, changes, tags = await context.read(partial(_read_changes, after))
        detector.learning_ms = 1000 * policy.learning_seconds
        detector.ignored = policy.ignored_principals
        members = [cluster.this_member.member, *cluster.others] if policy.enabled else []
        cursors = {name: cursors.get(name, ActivityCursor()) for name in members}
        calls = (cluster.call_each([name], recent_activity, cursor) for name, cursor in cursors.items())
        if replies := [each for (each,) in await asyncio.gather(*calls) if isinstance(each, MemberActivity)]:
            cursors |= {each.member: each.cursor for each in replies}
            summaries = [*summarize(changes), *(each for reply in replies for each in reply.summaries)]
            alarms = [alarm for each in summaries for alarm in detector.observe(each, clock.cluster_ms())]
            for signal, principal, reason in [*alarms, *(a for each in tags for a in detector.observe_tag(*each))]:
                resource, detail = (re.sub("[^ -~]", "?", text) for text in (f"{signal}/{principal}", reason))
                notice = Notice("activity.unusual", detail[:1000], resource=resource[:255])
                await context.propose(RecordNotices((notice,)))
                UNUSUAL_ACTIVITY.labels(signal).inc()
            has_changed |= bool(summaries)
        if has_changed and clock.monotonic() >= save_at:
            await cluster.call_all(save_profiles, await asyncio.to_thread(_pack, [*profiles.items()]))
            save_at = clock.monotonic() + SAVE_SECONDS
            has_changed = False
        await asyncio.sleep(INTERVAL_SECONDS)


def _read_changes(after: int, txn: ReadTxn) -> tuple[int, list[AuditRecord], list[tuple[Event, list[Event], int]]]:
    """Return the newest cursor, the changes after a cursor, and the arguments for `observe_tag`."""
    latest = latest_cursor(txn)
    oldest = anchor(txn)
    found = read_new_events(txn, max(after, latest - MAX_EVENTS), types="", limit=MAX_EVENTS).events
    releases = (e for e in found if e.type == "tag.set" and RELEASE_TAG.fullmatch(e.tag) and e.actor[:7] != "system:")
    tags = [(e, tag_history(txn, e.repository, e.tag, e.cursor, TAG_EVENTS), oldest.time_ms) for e in releases]
    return latest, [AuditRecord("", e.type, e.actor, e.address, e.region) for e in found], tags


def _pack(profiles: list[tuple[str, PrincipalProfile]]) -> SavedProfiles:
    """Compress the profiles. If they do not fit in one request, leave out those that were used least recently."""
    content = zlib.compress(msgspec.msgpack.encode(dict(profiles)))
    return SavedProfiles(content) if len(content) < 0.7 * MAX_BODY_BYTES else _pack(profiles[len(profiles) // 4 + 1 :])


CONTROLLER = Controller("anomalies", detect)
