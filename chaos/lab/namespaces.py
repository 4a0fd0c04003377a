"""Creates a network namespace for each region, with one interface to the emulated WAN and one to the host.

The namespaces have no name and no mount point. A namespace and its interfaces exist only while a process runs in it or
holds a descriptor for it, so nothing is left behind however the creating process exits. A connection that was not
closed cleanly can keep the namespace alive in the kernel for another minute or two.

Each region has one address, 198.18.N.i, where N is unique to the lab on this machine. The range 198.18.0.0/15 is
reserved for test networks. Other regions reach that address through the WAN (`wan0`, a TUN interface). The host reaches
it through a veth pair with no delay. There are no other routes in or out.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import SystemRandom
from types import TracebackType
from typing import Self

from chaos.harness.ports import lock_name
from chaos.lab.errors import NamespacesUnavailable
from chaos.lab.topology import CongestionControl

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_TUN = Path("/dev/net/tun")
_TOOLS = ("ip", "nsenter")
_MAX_LABS = 254
_MTU_BYTES = 1500
_QUEUED_PACKETS = 2000  # Buffers packets while the forwarder waits for a CPU. This queue is not part of the emulation.
SYSCTLS = {  # Keep buffer sizes and cached TCP metrics from determining a connection's throughput.
    "tcp_rmem": "4096 131072 67108864",
    "tcp_wmem": "4096 65536 67108864",
    "tcp_no_metrics_save": "1",
}
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True, slots=True)
class Namespace:
    """A region's namespace: its descriptor, the descriptor of the WAN end of its TUN interface, and its address."""

    descriptor: int
    tun: int
    address: str

    @property
    def path(self) -> str:
        """The path through which other processes can enter this namespace. It is valid while this process lives."""
        return f"/proc/{os.getpid()}/fd/{self.descriptor}"

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a program in this namespace. It is valid while this process lives."""
        return ("nsenter", f"--net={self.path}", "--")


def namespaces_unavailable_reason() -> str:
    """Return the reason why network namespaces cannot be created here, or "" if they can."""
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        return f"not installed: {', '.join(missing)}"
    try:
        _TUN.open("r+b", buffering=0).close()
        _run_in_new_thread(_unshare)
    except (OSError, NamespacesUnavailable) as error:
        return str(error)
    return ""


class Namespaces:
    """A context manager that creates one network namespace for each region.

    `lab_id` is a hexadecimal string. Its first six digits make the interface names unique.

    Raises:
        NamespacesUnavailable: on entry, if the namespaces cannot be created.
    """

    def __init__(self, congestion_control: Mapping[str, CongestionControl], lab_id: str) -> None:
        self._congestion_control = congestion_control
        self._lab_id = lab_id
        self._stack = contextlib.ExitStack()
        self.regions: dict[str, Namespace] = {}

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            number = stack.enter_context(_reserve_subnet())
            stack.callback(remove_interfaces, self._lab_id)
            addresses = {
                name: f"198.18.{number}.{position}" for position, name in enumerate(self._congestion_control, 1)
            }
            for position, (name, address) in enumerate(addresses.items()):
                others = [other for other in addresses.values() if other != address]
                plan = _NamespacePlan(
                    f"{_interface_prefix(self._lab_id)}{position}", address, others, self._congestion_control[name]
                )
                self.regions[name] = _run_in_new_thread(partial(_create_namespace, plan, stack))
                _ip(plan.host_commands)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stack.close()


@dataclass(frozen=True, slots=True)
class _NamespacePlan:
    interface: str
    address: str
    others: Iterable[str]
    congestion_control: CongestionControl

    @property
    def host_address(self) -> str:
        """The address of the host, as seen from the regions."""
        return f"{self.address.rpartition('.')[0]}.254"

    @property
    def namespace_commands(self) -> list[str]:
        """The `ip` commands to run inside the namespace.

        Congestion control is set on the routes, because the algorithms that a namespace may use as its default are
        limited by a system-wide list that the lab must not change. A socket can still select a different algorithm.
        """
        return [
            "link set lo up",
            f"link add name host0 type veth peer name {self.interface} netns {os.getpid()}",
            "link set host0 up",
            f"link set wan0 mtu {_MTU_BYTES} txqueuelen {_QUEUED_PACKETS} up",
            f"address add {self.address}/32 dev wan0",
            f"route add {self.host_address}/32 dev host0 src {self.address}",
            *(f"route add {other}/32 dev wan0 congctl {self.congestion_control}" for other in self.others),
        ]

    @property
    def host_commands(self) -> list[str]:
        """The `ip` commands to run on the host."""
        return [
            f"address add {self.host_address}/32 dev {self.interface}",
            f"link set {self.interface} up",
            f"route add {self.address}/32 dev {self.interface} src {self.host_address}",
        ]


def _create_namespace(plan: _NamespacePlan, stack: contextlib.ExitStack) -> Namespace:
    """Create and configure a namespace. Call this in a dedicated thread, which permanently moves into it."""
    _unshare()
    descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    stack.callback(os.close, descriptor)
    tun = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK)
    stack.callback(os.close, tun)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", b"wan0", _IFF_TUN | _IFF_NO_PI))
    for name, value in SYSCTLS.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    _ip(plan.namespace_commands)
    return Namespace(descriptor, tun, plan.address)


def _unshare() -> None:
    if _libc.unshare(_CLONE_NEWNET) != 0:
        code = ctypes.get_errno()
        raise NamespacesUnavailable(f"this user cannot create a network namespace: {os.strerror(code)}")


@contextlib.contextmanager
def in_namespace(path: str) -> Iterator[None]:
    """Move this thread into the network namespace at `path` until the context exits. "" changes nothing.

    A socket stays in the namespace in which it was created. The block must not await. Raises OSError on failure.
    """
    with contextlib.ExitStack() as stack:
        if path:
            own = stack.enter_context(Path("/proc/thread-self/ns/net").open("rb"))
            other = stack.enter_context(Path(path).open("rb"))
            _setns(other.fileno())
            stack.callback(_setns, own.fileno())
        yield


def _setns(descriptor: int) -> None:
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), f"cannot enter a network namespace: {os.strerror(ctypes.get_errno())}")


def _run_in_new_thread[Result](function: Callable[[], Result]) -> Result:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


@contextlib.contextmanager
def _reserve_subnet() -> Iterator[int]:
    """Reserve a subnet number that no other lab on this machine can use until the context exits."""
    start = SystemRandom().randrange(_MAX_LABS)
    for number in ((start + step) % _MAX_LABS for step in range(_MAX_LABS)):
        try:
            lock = lock_name(f"lab-{number}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            continue
        with lock:
            yield number
        return
    raise NamespacesUnavailable(f"cannot start another lab: the limit of {_MAX_LABS} on this machine is reached")


def _ip(commands: Iterable[str]) -> None:
    result = subprocess.run(
        ["ip", "-batch", "-"], input="\n".join(commands), check=False, capture_output=True, text=True
    )
    if result.returncode != 0:
        raise NamespacesUnavailable(f"ip: {result.stderr.strip()}")


def remove_interfaces(lab_id: str) -> None:
    """Delete a lab's veth interfaces on the host, along with their peers in the regions.

    The kernel also deletes them after the lab has exited, but only after a delay.
    """
    for name in Path("/sys/class/net").glob(f"{_interface_prefix(lab_id)}*"):
        subprocess.run(["ip", "link", "delete", name.name], check=False, capture_output=True)


def _interface_prefix(lab_id: str) -> str:
    return f"mlab{lab_id[:6]}-"
