"""Watches the members from outside: their logs, their processes and the files on their disks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path

from chaos.checkers.finding import Finding
from chaos.harness import procfs
from chaos.harness.images import digest_of
from chaos.system import scenario
from chaos.system.cluster import SystemCluster
from chaos.system.growth import Resource
from chaos.system.history import FaultPeriod
from chaos.system.recorder import Recorder
from chaos.system.scenario import MEMBERS, USUAL_LEADER

SAMPLE_SECONDS = 3.0

_CHILDREN = ("metadata", "gateway-0", "replicator", "maintenance")
_EXITS = ("process_died", "process_crashed", "process_hung", "process_killed", "node_start_failed")
_ALARMS = ("member_halted", "hashes_disagree", "state_damaged", "controller_missed_events")
_LOGGED_EFFECTS = {"backup_completed": "backup", "snapshot_installed": "snapshot"}
# A gateway logs the cause of a 503 with its traceback if a store or a peer has failed.
_OUTAGE_ERRORS = ("replication.stores.", "replication.peers.")
# S3 refuses a request whose time is wrong by more than 15 minutes. A response to HEAD has only the status.
_WRONG_CLOCK_ERROR = re.compile(r"[\w.]+BucketErrorResponse: (\w+: RequestTimeTooSkewed|head_object: 403)")
_NO_SPACE = ("No space left", "disk is full")
_UNKNOWN_BLOB = b"The log has no record of this blob."
_MAX_DETAIL_CHARACTERS = 500
_MAX_LARGE_BLOBS = 16  # Retention keeps three, and the others wait for garbage collection.


def check_log_line(member: str, line: str, faults: Collection[FaultPeriod]) -> Finding | None:
    """Return a finding if a line shows an exit, an alarm or a traceback that the current `faults` do not explain."""
    detail = line[-_MAX_DETAIL_CHARACTERS:].strip()
    try:
        record = json.loads(line)
    except ValueError:
        return Finding("traceback", member, detail) if "Traceback" in line else None

    own_faults = {fault.kind for fault in faults if fault.member == member}
    event = record["event"]
    subject = f"{event} on {member}"
    if event in _EXITS:
        is_hung = "hang" in own_faults and event in ("process_hung", "process_died")
        cannot_write = "disk-full" in own_faults and event == "process_died" and record["child"] == "metadata"
        return None if is_hung or cannot_write else Finding("process-exit", subject, detail)
    if event in _ALARMS:
        return Finding("alarm", subject, detail)

    is_disk_full = "disk-full" in own_faults and any(message in line for message in _NO_SPACE)
    error = record.get("exception", "").rpartition("\n")[2]
    bucket_refuses_clock = "clock-jump" in own_faults and bool(_WRONG_CLOCK_ERROR.match(error))
    has_outside_cause = error.startswith(_OUTAGE_ERRORS) or bucket_refuses_clock
    is_outage = bool(faults) and event == "request_failed" and has_outside_cause
    if "Traceback" not in line or is_disk_full or is_outage:
        return None
    return Finding("traceback", f"{subject} ({error.partition(':')[0]})", detail)


class Monitor:
    """Watches a started cluster. `samples` has the use of each resource by each owner, every SAMPLE_SECONDS."""

    def __init__(self, cluster: SystemCluster, recorder: Recorder) -> None:
        self.samples: defaultdict[tuple[Resource, str], list[int]] = defaultdict(list)
        self._cluster = cluster
        self._lab = cluster.lab
        self._recorder = recorder
        self._log_offsets = dict.fromkeys(MEMBERS, 0)
        self._logs_read_at = 0.0
        self._stored_blobs: set[str] = set()
        self._pids: dict[str, int] = {}
        for member in scenario.LONG_LIVED_MEMBERS:
            self._pids[f"{member} supervisor"] = self._lab[member].pids()[0]
            self._pids |= {f"{member} {child}": self._lab[member].child_pid(child) for child in _CHILDREN}

        name = digest_of(_UNKNOWN_BLOB).removeprefix("sha256:")
        self._unknown_blob = self._lab[USUAL_LEADER].data_dir / "blobs/sha256" / name[:2] / name
        self._unknown_blob.parent.mkdir(parents=True, exist_ok=True)
        self._unknown_blob.write_bytes(_UNKNOWN_BLOB)

    async def run(self) -> None:
        """Take samples until cancelled, and then save them, so that a run which stalls has them too."""
        try:
            while True:
                self.check_logs()
                self._sample_processes()
                await self.check_disks()
                await asyncio.sleep(SAMPLE_SECONDS)
        finally:
            named = {" ".join(key): samples for key, samples in self.samples.items()}
            (self._cluster.directory / "samples.json").write_text(json.dumps(named))

    def check_logs(self) -> None:
        """Check the lines that the members have logged since the last call."""
        now = self._recorder.now
        recent = [fault for fault in self._recorder.history.faults if fault.overlaps(self._logs_read_at, now)]
        self._logs_read_at = now
        for member in MEMBERS:
            for line in self._new_lines(member):
                if finding := check_log_line(member, line, recent):
                    self._recorder.report(finding)
                self._recorder.effects.update(name for event, name in _LOGGED_EFFECTS.items() if f'"{event}"' in line)

            node = self._lab[member]
            if node.process and not node.is_running:
                self._recorder.report(Finding("process-exit", member, f"status {node.process.returncode}"))

    def _new_lines(self, member: str) -> list[str]:
        with self._lab[member].log_file.open("rb") as log:
            log.seek(self._log_offsets[member])
            content = log.read()
        complete = content[: content.rfind(b"\n") + 1]
        self._log_offsets[member] += len(complete)
        return complete.decode(errors="replace").splitlines()

    def _sample_processes(self) -> None:
        for owner, pid in self._pids.items():
            if not procfs.is_alive(pid):
                self._recorder.report(Finding("process-exit", owner, "a restart would hide a leak in this process"))
            self.samples["memory", owner].append(procfs.anonymous_bytes(pid))
            self.samples["descriptors", owner].append(procfs.process_descriptors(pid))

    async def check_disks(self) -> None:
        """Measure the disks, and check where the blobs are."""
        denied_member = f"{scenario.DENIED_REGION}-1"
        places = {denied_member: self._lab[denied_member].data_dir, "the backups": self._cluster.backups}
        for place, directory in places.items():
            files = await asyncio.to_thread(_file_sizes, directory)
            if forbidden := _digests(files) & self._recorder.restricted_blobs:
                self._recorder.report(Finding("residency", place, f"the blob {min(forbidden)} is stored there"))

        for member in scenario.LONG_LIVED_MEMBERS:
            started = self._recorder.now
            files = await asyncio.to_thread(_file_sizes, self._lab[member].data_dir)
            self._sample_disk(member, files)
            if member == USUAL_LEADER and not self._had_store_outage(member, started):
                self._check_collection(_digests([path for path in files if "/blobs/sha256/" in path]))

    def _sample_disk(self, member: str, files: Mapping[str, int]) -> None:
        """The large layers are counted and not measured, because one more of them would exceed the tolerance."""
        large = {path for path in files if _digests([path]) <= self._recorder.large_blobs}
        self.samples["disk", member].append(sum(size for path, size in files.items() if path not in large))
        if len(large) > _MAX_LARGE_BLOBS:
            self._recorder.report(Finding("growth", f"large layers of {member}", f"it stores {len(large)}"))

    def _had_store_outage(self, member: str, since: float) -> bool:
        recent = [fault for fault in self._recorder.history.faults if fault.overlaps(since, self._recorder.now)]
        return any((fault.kind, fault.member) == ("store-outage", member) for fault in recent)

    def _check_collection(self, stored: set[str]) -> None:
        self._recorder.effects["garbage collection"] += len(self._stored_blobs - stored)
        self._stored_blobs = stored
        if digest_of(_UNKNOWN_BLOB) not in stored:
            self._recorder.report(Finding("unexplained-change", str(self._unknown_blob), "an unknown blob was deleted"))


def _file_sizes(directory: Path) -> dict[str, int]:
    sizes = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            path = os.path.join(parent, name)
            with contextlib.suppress(OSError):
                sizes[path] = os.path.getsize(path)
    return sizes


def _digests(paths: Collection[str]) -> set[str]:
    return {f"sha256:{os.path.basename(path)}" for path in paths}
