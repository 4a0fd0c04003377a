"""The handles that a running node holds exclusively: its directories, sockets and shared memory."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
import socket
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from consensus.db import files
from consensus.errors import StateRejected, VersionUnsupported
from consensus.leases.shared_status import SHARED_STATUS_BYTES
from consensus.system import clock, disk, linux, sqlite
from consensus.system.directories import make_directory
from consensus.system.locks import flock
from node.config.addresses import split_address
from node.config.loader import ConfigError, check_exposure
from node.config.schema import Config
from node.health.table import TABLE_BYTES
from node.runtime.data_swap import finish_swap, has_unfinished_swap
from node.runtime.faults import FAULT_FILE
from node.runtime.identity import NodeIdentity, check_data_format
from node.runtime.launch import (
    API_SOCKET,
    BLOB_COUNTS_FILE,
    CHECKED_COPIES_FILE,
    METRICS_DIRECTORY,
    SOCKETS,
    THROTTLE_FILE,
    UNSUPPORTED_FILE,
)

BACKLOG = 4096
WAIT_SECONDS = 10.0
MAX_SOCKET_PATH_BYTES = 100
MAX_DATA_PATH_BYTES = 440  # SQLite limits paths to 512 bytes, and its files are below the data directory.
MEMORY_DIRECTORY = Path("/dev/shm")  # noqa: S108  # It takes the runtime files for which the disk has no room.
METRICS_BYTES_PER_PROCESS = 2 * 1024**2
OTHER_METRICS_FILES = 6  # Sets of files for the processes other than gateways, and for those that have exited.
RUNTIME_INODES = 16  # For the sockets and the small files.
METRICS_INODES_PER_PROCESS = 4

_POLL_SECONDS = 0.05
_CONGESTION_CONTROLS = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")


class HandleUnavailable(Exception):
    """A directory or address is in use or is unsafe to use. The message names it and the reason."""


@dataclass(frozen=True, slots=True)
class NodeHandles:
    """The handles that the supervisor passes to the node's processes.

    The `registry`, `admin`, `api` and `peer_api` sockets are listening, but no process accepts connections yet.
    The `*_descriptor` fields refer to memory that the processes share. On a standalone node, `peer_api` is None and
    `lease_status_descriptor` is -1. `has_data` is whether the state was readable and not empty when the node started.
    """

    identity: NodeIdentity
    runtime: Path
    metrics_directory: Path
    registry: socket.socket
    admin: socket.socket
    api: socket.socket
    peer_api: socket.socket | None = None
    lease_status_descriptor: int = -1
    commit_counter_descriptor: int = -1
    has_data: bool = False
    health_descriptor: int = -1


@contextlib.contextmanager
def acquire_handles(config: Config) -> Iterator[NodeHandles]:
    """Acquire everything that a node needs before it starts its processes, and release it on exit.

    Raises:
        HandleUnavailable: a directory or address is in use or unsuitable.
        IdentityError: the data directory's identity is unusable or belongs to another node.
        VersionUnsupported: the state needs another release.
        ConfigError: the configuration would expose an unauthenticated node to the network.
        OSError: a file or socket operation failed.
    """
    check_exposure(config)
    if len(os.fsencode(os.path.realpath(config.data))) > MAX_DATA_PATH_BYTES:
        raise HandleUnavailable(
            f"{config.data}: the path of the data directory must be at most {MAX_DATA_PATH_BYTES} bytes long"
        )

    check_data_format(config.data)
    if not has_unfinished_swap(config.data):  # This precedes the lock, so that refused data stays untouched.
        files.check_version(config.data / "state")

    with contextlib.ExitStack() as stack:
        stack.enter_context(lock_data_directory(config.data))
        if config.cluster.address and not config.is_member:
            raise ConfigError(f"{config.data} has changed while the node was starting: start it again")
        identity = NodeIdentity.from_config(config)
        has_data = _state_has_data(config.data / "state")

        runtime, metrics_directory = stack.enter_context(_runtime_directories(config))

        registry = stack.enter_context(listening(config.listen.address))
        admin = stack.enter_context(listening(config.listen.admin))
        api = stack.enter_context(_listening_on_path(runtime / API_SOCKET))
        standalone = not config.is_member
        peer_api = None if standalone else stack.enter_context(listening(config.listen.peer_api))
        if peer_api and config.cluster.congestion_control:
            _set_congestion_control(peer_api, config.cluster.congestion_control)

        lease_status_descriptor = -1 if standalone else stack.enter_context(shared_memory("leases"))
        commit_counter_descriptor = stack.enter_context(shared_memory("commit-counter"))
        yield NodeHandles(
            identity,
            runtime,
            metrics_directory,
            registry,
            admin,
            api,
            peer_api,
            lease_status_descriptor,
            commit_counter_descriptor,
            has_data,
            stack.enter_context(shared_memory("health", TABLE_BYTES)),
        )


@contextlib.contextmanager
def lock_data_directory(data_dir: Path, wait_seconds: float | None = None) -> Iterator[None]:
    """Create and lock a data directory, and finish any interrupted change to it.

    Raises:
        HandleUnavailable: a node still uses the directory after `wait_seconds`, by default WAIT_SECONDS.
        IdentityError: the directory has a format that this build does not support. It is left untouched.
        OSError: a disk operation failed.
    """
    check_data_format(data_dir)
    make_directory(data_dir)
    with locked(data_dir / "lock", WAIT_SECONDS if wait_seconds is None else wait_seconds):
        finish_swap(data_dir)
        yield


def _state_has_data(directory: Path) -> bool:
    """Return whether the state is readable and has applied a log entry.

    Raises:
        VersionUnsupported: the state needs another release. The metadata server reports all other problems.
    """
    try:
        if path := files.current(directory):
            with contextlib.closing(files.open_reader(path)) as connection:
                return files.read_meta(connection).applied > 0
    except VersionUnsupported:
        raise
    except StateRejected, sqlite.Error, OSError:
        pass
    return False


@contextlib.contextmanager
def listening_on_api_socket(config: Config) -> Iterator[socket.socket]:
    """Listen on the API socket of a node that runs no processes yet. Enter this with the data directory locked."""
    with _runtime_directories(config) as (runtime, _), _listening_on_path(runtime / API_SOCKET) as listener:
        yield listener


@contextlib.contextmanager
def _listening_on_path(path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.fsencode(path))
        listener.listen(BACKLOG)
        try:
            yield listener
        finally:
            path.unlink(missing_ok=True)


@contextlib.contextmanager
def shared_memory(name: str, size_bytes: int = SHARED_STATUS_BYTES) -> Iterator[int]:
    """Yield the descriptor of zeroed memory that other processes can map. Raises OSError on failure."""
    descriptor = linux.memfd_create(f"meridian-{name}")
    try:
        os.ftruncate(descriptor, size_bytes)
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def locked(path: Path, wait_seconds: float) -> Iterator[None]:
    """Lock the data directory for this supervisor, and write its pid to the lock file.

    This waits up to `wait_seconds` for a previous supervisor that is still exiting.
    """
    descriptor = _open_lock_file(path)
    try:
        deadline = clock.monotonic() + wait_seconds
        while not _try_lock(descriptor):
            if clock.monotonic() > deadline:
                pid = os.pread(descriptor, 20, 0).decode("ascii", errors="replace").strip()
                raise HandleUnavailable(f"{path.parent} is in use by the node with pid {pid or '?'}")
            time.sleep(_POLL_SECONDS)

        with contextlib.suppress(OSError):  # The pid only improves an error message, so a full disk may lose it.
            content = f"{os.getpid()}\n".encode("ascii")
            os.pwrite(descriptor, content, 0)
            os.ftruncate(descriptor, len(content))
        yield
    finally:
        os.close(descriptor)


def _open_lock_file(path: Path) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno != errno.EROFS or not path.exists():
            raise
    return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def _try_lock(descriptor: int) -> bool:
    try:
        flock(descriptor, wait=False)
    except BlockingIOError:
        return False
    return True


def runtime_directory(config: Config) -> Path:
    """Return the directory for the node's Unix sockets.

    This is `node.runtime_dir` if that is set, otherwise `<data>/run`. If that path is too long for a socket, it is a
    directory under /tmp. A node that started without room for the sockets there has them in MEMORY_DIRECTORY.
    """
    with contextlib.suppress(OSError):
        memory = _memory_directory(config)
        status = memory.lstat()
        is_trusted = stat.S_ISDIR(status.st_mode) and status.st_uid in (os.geteuid(), config.data.stat().st_uid)
        if is_trusted and (memory / "run").exists():
            return memory / "run"
    return _configured_runtime_directory(config)


def _configured_runtime_directory(config: Config) -> Path:
    if config.node.runtime_dir:
        return Path(config.node.runtime_dir)
    directory = config.data / "run"
    if _is_valid_socket_directory(directory):
        return directory
    name = hashlib.sha256(os.fsencode(config.data)).hexdigest()[:16]
    # `tempfile` is not used because the path has to be predictable. Its ownership is checked before use.
    return Path(f"/tmp/meridian-{os.geteuid()}-{name}")  # noqa: S108


def _memory_directory(config: Config) -> Path:
    """Return this node's directory in memory. Containers may share that memory and use the same path for their data."""
    status = config.data.stat()
    key = os.fsencode(f"{config.data.resolve()} {status.st_dev} {status.st_ino}")
    return MEMORY_DIRECTORY / f"meridian-{hashlib.sha256(key).hexdigest()[:16]}"


@contextlib.contextmanager
def _runtime_directories(config: Config) -> Iterator[tuple[Path, Path]]:
    """Yield the directories for the sockets and for the metrics. Each is in memory if the disk has no room for it."""
    memory = _memory_directory(config)
    runtime = _configured_runtime_directory(config)
    shutil.rmtree(memory, ignore_errors=True)  # A node that was killed has left it.

    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, memory, ignore_errors=True)
        if not _try_prepare_runtime(runtime):
            _make_private_directory(memory)
            runtime = memory / "run"
            _prepare_runtime(runtime)

        metrics_directory = runtime / METRICS_DIRECTORY
        shutil.rmtree(metrics_directory, ignore_errors=True)
        if not _has_room_for_metrics(config, runtime):
            with contextlib.suppress(OSError, HandleUnavailable):  # Each process then keeps its metrics to itself.
                _make_private_directory(memory)
                metrics_directory = memory / METRICS_DIRECTORY
        stack.callback(shutil.rmtree, metrics_directory, ignore_errors=True)
        yield runtime, metrics_directory


def _try_prepare_runtime(directory: Path) -> bool:
    """Prepare the runtime directory, and return False if its volume is read-only or cannot hold the sockets."""
    try:
        _prepare_runtime(directory)
    except OSError as error:
        if error.errno == errno.EROFS or error.errno in disk.FULL_ERRNOS:
            return False
        raise
    return _has_inodes(directory, RUNTIME_INODES)


def _has_room_for_metrics(config: Config, runtime: Path) -> bool:
    processes = config.node.gateway_count + OTHER_METRICS_FILES
    has_bytes = disk.free_bytes(runtime) >= processes * METRICS_BYTES_PER_PROCESS
    return has_bytes and _has_inodes(runtime, RUNTIME_INODES + processes * METRICS_INODES_PER_PROCESS)


def _has_inodes(directory: Path, count: int) -> bool:
    space = disk.space(directory)
    return not space.total_inodes or space.free_inodes >= count


def _make_private_directory(directory: Path) -> None:
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if directory.is_symlink() or directory.lstat().st_uid != os.geteuid():
        raise HandleUnavailable(f"{directory} must be a directory, not a symlink, and be owned by the node's user")
    directory.chmod(0o700)


def _prepare_runtime(directory: Path) -> None:
    _make_private_directory(directory)
    for name in (*SOCKETS, BLOB_COUNTS_FILE, CHECKED_COPIES_FILE, FAULT_FILE, THROTTLE_FILE, UNSUPPORTED_FILE):
        (directory / name).unlink(missing_ok=True)
    if not _is_valid_socket_directory(directory):
        raise HandleUnavailable(
            f"{directory}: a socket path must be at most {MAX_SOCKET_PATH_BYTES} bytes long; "
            "set node.runtime_dir to another directory"
        )


def _is_valid_socket_directory(directory: Path) -> bool:
    """Return whether socket paths in this directory are short enough."""
    return len(os.fsencode(directory / max(SOCKETS, key=len))) <= MAX_SOCKET_PATH_BYTES


@contextlib.contextmanager
def listening(address: str) -> Iterator[socket.socket]:
    """Listen on `address`, retrying while the processes of a killed supervisor still hold the port."""
    host, port = split_address(address)
    resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE | socket.AI_NUMERICSERV)
    family, kind, protocol, _, socket_address = resolved[0]

    deadline = clock.monotonic() + WAIT_SECONDS
    with socket.socket(family, kind, protocol) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        while True:
            try:
                listener.bind(socket_address)
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE or clock.monotonic() > deadline:
                    raise HandleUnavailable(f"cannot listen on {address}: {error.strerror}") from error
                time.sleep(_POLL_SECONDS)
        listener.listen(BACKLOG)
        yield listener


def _set_congestion_control(listener: socket.socket, algorithm: str) -> None:
    """Set the TCP congestion control algorithm for all connections that `listener` accepts."""
    try:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
    except OSError as error:
        with contextlib.suppress(OSError):
            available = _CONGESTION_CONTROLS.read_text("ascii").split()
            raise HandleUnavailable(
                f"[cluster] congestion_control: {algorithm} is not available on this host ({error.strerror}); "
                f"the allowed algorithms are {', '.join(available)}"
            ) from error
        raise HandleUnavailable(f"[cluster] congestion_control: {algorithm}: {error.strerror}") from error


def bound_address(listener: socket.socket) -> str:
    """Return the `host:port` to which a socket is bound."""
    host, port = listener.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
