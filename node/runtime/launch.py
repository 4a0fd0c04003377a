"""The spec that the supervisor passes to each process that it starts.

The spec contains the parsed configuration. A child never reads the configuration file, which may have been changed or
broken since the supervisor loaded it.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from consensus.db.commit_counter import CommitCounter
from consensus.leases.shared_status import open_shared_status
from consensus.system.tasks import first_error
from node.config.schema import Config
from node.health.table import HealthTable
from node.runtime.faults import FaultFile

METADATA_SOCKET = "metadata.sock"
REPLICATOR_SOCKET = "blobs.sock"  # Keep this no longer than the name above: socket paths have a length limit.
API_SOCKET = "api.sock"
UPSTREAM_SOCKET = "upstream.sock"
UPLOADS_SOCKET = "uploads.sock"
SOCKETS = (METADATA_SOCKET, REPLICATOR_SOCKET, API_SOCKET, UPSTREAM_SOCKET, UPLOADS_SOCKET)
UNSUPPORTED_FILE = "unsupported"
THROTTLE_FILE = "rate-limits"
SUBMISSIONS_FILE = "submitted-forms"
CHECKED_COPIES_FILE = "checked-copies"
BLOB_COUNTS_FILE = "blob-counts"
ACTIVITY_FILE = "last-client"
LOAD_FILE = "load"
METRICS_DIRECTORY = "metrics"
# The reports that a process writes to its `ready_descriptor`. FAILED is the last one, and the reason follows it.
STARTED = b"0"
READY = b"1"
FAILED = b"!"
MAX_REPORT_BYTES = 2048
SCRATCH_DIRECTORY = "scratch"  # In the data directory. The maintenance process empties it when it starts.
# Gateways and the replicator add this to the node's niceness, so that the metadata server renews its leases in time.
NICENESS = 4


class ProcessSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The name, configuration and inherited file descriptors of one process.

    `incarnation` is a random id that is generated each time the supervisor starts. `number` is the index of a gateway,
    starting at 0. `signing_seed` is a secret of each start, which must never reach a disk (`node.auth.signing_keys`).

    The `*_descriptor` fields are valid in the process that holds the spec, and -1 means that there is none. Only
    cluster members have `lease_status_descriptor` (see `consensus.leases.shared_status`).
    """

    name: str
    config: Config
    runtime: str
    incarnation: str
    started_ms: int
    ready_descriptor: int
    signing_seed: bytes = b""
    number: int = 0
    registry_descriptor: int = -1
    admin_descriptor: int = -1
    api_descriptor: int = -1
    peer_api_descriptor: int = -1
    lease_status_descriptor: int = -1
    commit_counter_descriptor: int = -1
    health_descriptor: int = -1
    heartbeat_descriptor: int = -1
    native_output_descriptor: int = -1

    @property
    def metadata_socket(self) -> Path:
        """The path of the metadata server's socket."""
        return Path(self.runtime, METADATA_SOCKET)

    @property
    def replicator_socket(self) -> Path:
        """The path of the replicator's socket, which exists only on cluster members."""
        return Path(self.runtime, REPLICATOR_SOCKET)

    @property
    def unsupported_file(self) -> Path:
        """The file in which the metadata server reports a log entry or snapshot that this build does not support."""
        return Path(self.runtime, UNSUPPORTED_FILE)

    def open_commit_counter(self) -> CommitCounter | None:
        """Map the shared counter in which the metadata server counts state changes for the gateways.

        Returns None if the process was given no counter.

        Raises:
            OSError: the shared memory could not be mapped.
        """
        if self.commit_counter_descriptor < 0:
            return None
        return CommitCounter(open_shared_status(self.commit_counter_descriptor))

    def open_health_table(self) -> HealthTable:
        """Map the node's table of health checks. Raises OSError on failure."""
        return HealthTable(self.health_descriptor)

    def open_fault_file(self) -> FaultFile | None:
        """Return the file with the fault of a drill, or None on a standalone node, which cannot have one."""
        return FaultFile(Path(self.runtime)) if self.config.is_member else None

    def report_started(self) -> None:
        """Notify the supervisor that this process responds to status requests, although it may not be ready."""
        os.write(self.ready_descriptor, STARTED)

    def report_ready(self) -> None:
        """Notify the supervisor that this process is ready."""
        os.write(self.ready_descriptor, READY)

    def report_failure(self, error: BaseException) -> None:
        """Send the supervisor the error with which this process is about to exit."""
        with contextlib.suppress(OSError):
            os.write(self.ready_descriptor, failure_report(error))


def failure_report(error: BaseException) -> bytes:
    """Return FAILED and a description of `error`. For `SystemExit`, its cause is described if it has one."""
    if isinstance(error, SystemExit):
        error = error.__cause__ or error
    error = first_error(error)
    report = FAILED + f"{type(error).__name__}: {error}".encode(errors="replace")
    return report[:MAX_REPORT_BYTES]
