"""The node's audit files, which record the requests that do not go through the log: pulls, logins and denials.

Each category of record has a directory of JSON lines files and its own share of `audit.max_bytes`, so a flood in one
category cannot displace the others. A file is named after the time of its creation. All gateways append to the newest
file while they hold a lock on the directory. The files are not synced, so a power loss can lose the latest records.
"""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Protocol

import msgspec

from consensus.model.changes import FieldChange
from consensus.model.shares import account_group
from consensus.system import clock, disk
from consensus.system.locks import flock
from node.access import ANONYMOUS
from node.config.schema import Config
from node.schemas.api import Time
from node.schemas.base import Schema
from node.telemetry import metrics
from node.telemetry.logs import Debounce, timestamp

AUDIT_DIRECTORY = "audit"
CATEGORIES = {  # The values are shares.
    "access": 0.1,
    "denials": 0.075,
    "pushes": 0.075,
    "busy": 0.1,
    "failed-logins": 0.05,
    "anonymous": 0.05,
    "anonymous-pulls": 0.15,
    "busy-pulls": 0.2,
    "pulls": 0.2,
}
# An account, or the robots of one project, can fill about one file of these categories per day. Further records go to
# the category that is named here, where they displace only those of other busy accounts.
BUSY_CATEGORIES = {"access": "busy", "denials": "busy", "pushes": "busy", "pulls": "busy-pulls"}
RECORD_OVERHEAD_BYTES = 200  # The approximate size of a record without the texts that its request determines.
LIMITED_CATEGORIES = frozenset({"access", "denials"})  # Any account can cause these records.
MAX_RECORDS_PER_WINDOW = 1000  # Per type and principal, in those categories.
WINDOW_SECONDS = 60.0
FILES_PER_CATEGORY = 32
MAX_FILE_AGE_MS = 86_400_000  # A quiet node also starts new files, so that its old records can expire.
MAX_TEXT = 255  # Characters per field.
MAX_QUEUED_RECORDS = 100_000  # Busy and anonymous principals can use half, so that they cause no other drops.


class AuditType(StrEnum):
    """The kinds of record in the audit files."""

    MANIFEST_PULLED = "manifest.pulled"
    BLOB_PULLED = "blob.pulled"
    BLOB_PUSHED = "blob.pushed"
    BLOB_MOUNTED = "blob.mounted"
    CONTENT_READ = "content.read"
    LOGIN_SUCCEEDED = "login.succeeded"
    LOGIN_FAILED = "login.failed"
    REQUEST_DENIED = "request.denied"
    API_CALLED = "api.called"
    DRILL_STARTED = "drill.started"  # Only in the files of earlier releases. It is an event now.
    FAULT_INJECTED = "fault.injected"
    FAULT_CLEARED = "fault.cleared"
    FAULT_EXPIRED = "fault.expired"


class Auditor(Protocol):
    """A function that records one request. It never blocks or raises, and any text may come from a client."""

    def __call__(  # noqa: PLR0913
        self,
        type_: AuditType,
        principal: str,
        address: str,
        repository: str = "",
        *,
        tag: str = "",
        digest: str = "",
        detail: str = "",
        resource: str = "",
    ) -> None:
        """Record the request."""


def no_audit(type_: AuditType, principal: str, address: str, repository: str = "", **fields: str) -> None:
    """Record nothing."""


class AuditRecord(Schema, frozen=True, omit_defaults=True, gc=False):
    """A request from a member's audit files, or a change from the log. Fields that do not apply are omitted.

    Attributes:
        member: The member that served the request.
        id: The unique id of a request.
        cursor: The position of a change among the events. `previous`, `resource`, `other_repository`, `index`,
            `key`, `hash` and `changes` are the event's.
    """

    time: Time
    type: str
    principal: str = ""
    address: str = ""
    region: str = ""
    member: str = ""
    repository: str = ""
    tag: str = ""
    digest: str = ""
    detail: str = ""
    id: str = ""
    previous: str = ""
    resource: str = ""
    other_repository: str = ""
    cursor: int = 0
    index: int = 0
    hash: str = ""
    changes: tuple[FieldChange, ...] = ()
    key: str = ""


def _category(type_: AuditType, *, is_anonymous: bool) -> str:
    if type_ in (AuditType.MANIFEST_PULLED, AuditType.BLOB_PULLED, AuditType.CONTENT_READ):
        return "anonymous-pulls" if is_anonymous else "pulls"
    if type_ is AuditType.LOGIN_FAILED:
        return "failed-logins"
    if is_anonymous:
        return "anonymous"
    if type_ in (AuditType.BLOB_PUSHED, AuditType.BLOB_MOUNTED):
        return "pushes"
    return "denials" if type_ is AuditType.REQUEST_DENIED else "access"


_OF_ANONYMOUS = {type_: _category(type_, is_anonymous=True) for type_ in AuditType}
_OF_OTHERS = {type_: _category(type_, is_anonymous=False) for type_ in AuditType}


class AuditLog:
    """The `Auditor` that writes the audit files. Call it from one event loop's thread only.

    Records are buffered for 100 ms, and then written by a thread, so that a slow disk does not delay requests. Records
    that cannot be written are dropped and counted. A principal's records beyond MAX_RECORDS_PER_WINDOW are replaced by
    one that states their number.
    """

    def __init__(self, config: Config, process_name: str) -> None:
        self._config = config
        self._region = config.node.region
        self._member = config.node.name
        self._buffers: defaultdict[str, list[AuditRecord]] = defaultdict(list)
        self._debounce = Debounce(self._submit)
        self._counts: Counter[tuple[AuditType, str]] = Counter()
        self._window = Debounce(self._end_window, WINDOW_SECONDS)
        gateways = config.node.gateway_count
        self._daily_bytes = config.audit.max_bytes / FILES_PER_CATEGORY / gateways  # Of all categories, per account.
        self._bytes_today: Counter[tuple[str, str]] = Counter()  # By category and account group.
        self._today = 0
        self._writer = ThreadPoolExecutor(1, thread_name_prefix=f"{process_name}-audit")
        self._submitted = 0  # A number of records.
        self._finished = 0  # Only the writer changes this.

    def __call__(  # noqa: PLR0913
        self,
        type_: AuditType,
        principal: str,
        address: str,
        repository: str = "",
        *,
        tag: str = "",
        digest: str = "",
        detail: str = "",
        resource: str = "",
    ) -> None:
        """Record a request."""
        characters = len(principal) + len(address) + len(repository) + len(tag) + len(digest) + len(detail)
        if characters > MAX_TEXT:
            fields = (principal, address, repository, tag, digest, detail)
            principal, address, repository, tag, digest, detail = [text[:MAX_TEXT] for text in fields]

        category = _OF_ANONYMOUS[type_] if principal == ANONYMOUS else _OF_OTHERS[type_]
        if category in LIMITED_CATEGORIES:
            self._counts[type_, principal] += 1
            if self._counts[type_, principal] > MAX_RECORDS_PER_WINDOW:
                return
            self._window.trigger()

        now_ms = clock.cluster_ms()
        if category in BUSY_CATEGORIES and self._is_busy(category, principal, characters, now_ms):
            category = BUSY_CATEGORIES[category]

        record = AuditRecord(
            timestamp(now_ms), type_, principal, address, self._region, self._member, repository, tag, digest, detail
        )
        if resource:
            record = msgspec.structs.replace(record, resource=resource)
        self._buffers[category].append(record)
        self._debounce.trigger()

    def close(self) -> None:
        """Write the buffered records, and wait for the writer."""
        self._window.flush()
        self._debounce.flush()
        self._writer.shutdown()

    def _is_busy(self, category: str, principal: str, characters: int, now_ms: int) -> bool:
        """Count a record, and return whether the account has used up its daily part of the category."""
        if now_ms // MAX_FILE_AGE_MS != self._today:
            self._today = now_ms // MAX_FILE_AGE_MS
            self._bytes_today.clear()

        key = category, account_group(principal)
        used_bytes = self._bytes_today[key]
        self._bytes_today[key] = used_bytes + RECORD_OVERHEAD_BYTES + characters
        return used_bytes > self._daily_bytes * CATEGORIES[category]

    def _end_window(self) -> None:
        for (type_, principal), count in self._counts.items():
            if count > MAX_RECORDS_PER_WINDOW:
                time = timestamp(clock.cluster_ms())
                detail = f"omitted records: {count - MAX_RECORDS_PER_WINDOW}"
                record = AuditRecord(time, type_, principal, region=self._region, member=self._member, detail=detail)
                self._buffers[_OF_OTHERS[type_]].append(record)
                self._debounce.trigger()
        self._counts.clear()

    def _submit(self) -> None:
        while self._buffers:
            category, records = self._buffers.popitem()
            limit = MAX_QUEUED_RECORDS if category in BUSY_CATEGORIES else MAX_QUEUED_RECORDS / 2
            if self._submitted - self._finished < limit:
                with suppress(RuntimeError):  # The log has been closed.
                    self._writer.submit(self._write, category, records)
                    self._submitted += len(records)
                    continue
            metrics.AUDIT_DROPPED.inc(len(records))

    def _write(self, category: str, records: list[AuditRecord]) -> None:
        written = 0
        with suppress(OSError):
            written = _append(self._config, category, _encode(records))
        self._finished += len(records)
        metrics.AUDIT_WRITTEN.labels(category).inc(written)
        metrics.AUDIT_DROPPED.inc(len(records) - written)


@contextmanager
def open_auditor(config: Config, process_name: str) -> Iterator[Auditor]:
    """Yield an `AuditLog`, or `no_audit` if the audit files are disabled."""
    if not config.audit.enabled:
        yield no_audit
        return
    with closing(AuditLog(config, process_name)) as audit:
        yield audit


def audit_files(directory: Path) -> list[Path]:
    """Return the files of a category, oldest first."""
    with suppress(FileNotFoundError):
        return [directory / name for name in sorted(os.listdir(directory)) if name.removesuffix(".jsonl").isdecimal()]
    return []


def _encode(records: list[AuditRecord]) -> bytes:
    try:
        return msgspec.json.Encoder().encode_lines(records)
    except UnicodeEncodeError:  # A client has sent a lone surrogate.
        return _encode([_without_surrogates(record) for record in records])


def _without_surrogates(record: AuditRecord) -> AuditRecord:
    fields = msgspec.structs.asdict(record)
    for name, value in fields.items():
        if isinstance(value, str):
            fields[name] = value.encode(errors="replace").decode()
    return AuditRecord(**fields)


def _append(config: Config, category: str, lines: bytes) -> int:
    """Append lines to the files of a category, and return how many of them were written completely."""
    directory = config.data / AUDIT_DIRECTORY / category
    if not directory.is_dir():
        directory.parent.mkdir(mode=0o700, exist_ok=True)
        directory.mkdir(mode=0o700, exist_ok=True)

    lock = os.open(directory, os.O_RDONLY)
    try:
        flock(lock)
        descriptor = os.open(_current_file(config, directory), os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
        with open(descriptor, "ab", buffering=0) as file:
            if file.tell() and os.pread(descriptor, 1, file.tell() - 1) != b"\n":
                file.write(b"\n")  # An earlier write was cut short.
            written = file.write(lines)
            now_ns = 1_000_000 * clock.cluster_ms()
            os.utime(descriptor, ns=(now_ns, now_ns))  # Searches and expiry take this as the time of the last record.
            return lines.count(b"\n", 0, written)
    finally:
        os.close(lock)


def _current_file(config: Config, directory: Path) -> Path:
    """Return the file to append to. If it is a new one, first delete the oldest files to make room for it."""
    files = audit_files(directory)
    now_ms = clock.cluster_ms()
    budget = config.audit.max_bytes * CATEGORIES[directory.name]
    file_bytes = budget / FILES_PER_CATEGORY
    newest_ms = int(files[-1].stem) if files else 0
    if files and _is_current(files[-1], now_ms) and files[-1].stat().st_size < file_bytes:
        return files[-1]

    sizes = [file.stat().st_size for file in files]
    if disk.free_bytes(directory) < config.storage.min_free_bytes:
        budget = min(budget, max(sum(sizes), 3 * file_bytes))  # The log needs the remaining space, so stop growing.
    while files and sum(sizes) + file_bytes > budget:
        files.pop(0).unlink(missing_ok=True)
        del sizes[0]
    return directory / f"{max(now_ms, newest_ms + 1):015d}.jsonl"


def _is_current(file: Path, now_ms: int) -> bool:
    """Return whether the newest file is recent enough to be continued, and its records would stay in order."""
    written_ms = file.stat().st_mtime_ns // 1_000_000
    if clock.is_future(written_ms, now_ms):
        return False

    # A file from before the last boot may have lost records that were exported, so its offsets must not be used again.
    uptime_ms = 1000 * clock.boottime()
    created_ms = int(file.stem)
    if clock.is_future(created_ms, now_ms):  # Names only increase, so they stay ahead after a fast clock is corrected.
        return now_ms - written_ms < uptime_ms and now_ms // MAX_FILE_AGE_MS == written_ms // MAX_FILE_AGE_MS
    return now_ms - created_ms < min(MAX_FILE_AGE_MS, uptime_ms)
