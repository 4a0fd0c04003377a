"""Runs CLI commands in a process that lacks what macOS or Windows lacks. This is an imitation, on Linux.

Run this file with a JSON list of command lines. It imports every command, runs those lines, and prints their exit codes
and outputs as JSON.
"""

# The standard library chooses its own implementation for the real system, so it is imported before anything is removed.
import asyncio
import errno
import importlib
import json
import mmap
import os
import re
import select
import signal
import socket
import sys
import time
import tomllib
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import click
from click.testing import CliRunner

PRELOADED = (
    "ctypes",
    "getpass",
    "multiprocessing.connection",
    "shutil",
    "ssl",
    "tempfile",
    "urllib.request",
    "uuid",
    "zoneinfo",
)
# The Docker credential program, and the modules that remote commands import only when they run.
IMPORTED_LATER = (
    "node.client.docker",
    "node.features.loaded",
    "node.features.operations.dns.check",
    "node.features.external.imports.harbor.migration",
    "node.features.security.inspection.advisories.feed",
)
MISSING_MODULES = ("fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty")
MISSING_NAMES: dict[ModuleType, str] = {
    os: r"O_(?!RDONLY|WRONLY|RDWR|APPEND|CREAT|EXCL|TRUNC).*|(RWF|POSIX|ST|MFD|sched|posix|pidfd)_.*|[gs]ete?[ug]id"
    r"|sysconf|f?statvfs|f?chown|fchmod|fdatasync|p(read|write)v?|killpg|fork|setsid|uname|sendfile|getloadavg"
    r"|memfd_create|register_at_fork|pipe2|nice|mkfifo",
    signal: r"SIG(?!_|ABRT|FPE|ILL|INT|SEGV|TERM).*|alarm|setitimer|pthread_.*|pidfd_.*",
    socket: r"AF_UNIX|SOCK_(NONBLOCK|CLOEXEC)|SO_(REUSEPORT|PEERCRED)|TCP_(?!NODELAY).*|MSG_(MORE|DONTWAIT|NOSIGNAL)",
    time: r"CLOCK_.*|clock_.*",
    mmap: r"(MAP|PROT|MADV)_.*",
    errno: r"EUCLEAN|EREMOTEIO|ENOMEDIUM",
    select: r"epoll|poll",
}


def remove_linux() -> None:
    for name in PRELOADED:
        importlib.import_module(name)

    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    requirements = project["optional-dependencies"]["server"]
    linux_packages = [re.split("[<=>]", line)[0] for line in requirements if "sys_platform" in line]
    for name in (*MISSING_MODULES, *linux_packages):
        sys.modules[name.replace("-", "_")] = None  # type: ignore[assignment]

    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows has this function, but not the constant.
    for module, pattern in MISSING_NAMES.items():
        for name in filter(re.compile(pattern).fullmatch, dir(module)):
            delattr(module, name)

    os.process_cpu_count = os.cpu_count  # It is defined like this on systems without sched_getaffinity.
    del asyncio.SelectorEventLoop.add_signal_handler
    sys.platform = "other"  # With a real name, libraries would load that system's own modules.
    sys.addaudithook(refuse_linux_calls)


def refuse_linux_calls(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "ctypes.dlopen":
        raise OSError(f"cannot load {arguments[0]} on this system")
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(arguments[0])


def import_commands(group: click.Group) -> None:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            import_commands(command)


def main() -> None:
    remove_linux()
    from node.cli.main import cli

    import_commands(cli)
    for name in IMPORTED_LATER:
        importlib.import_module(name)

    results = []
    for line in json.loads(sys.argv[1]):
        result = CliRunner().invoke(cli, line.split(), input=os.environ.get("STDIN"), catch_exceptions=False)
        results.append((result.exit_code, result.output))
    sys.stdout.write(json.dumps(results))


if __name__ == "__main__":
    main()
