"""Confines the calling process and its children, with Landlock and seccomp.

Landlock (https://docs.kernel.org/userspace-api/landlock.html) limits the files that they can open, and keeps them from
tracing other processes. The seccomp filter keeps them from creating sockets of any kind.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from consensus.system.linux import libc

_LANDLOCK_CREATE_RULESET = 444
_LANDLOCK_ADD_RULE = 445
_LANDLOCK_RESTRICT_SELF = 446
_QUERY_VERSION = 1
_RULE_PATH_BENEATH = 1

_EXECUTE = 1 << 0
_WRITE_FILE = 1 << 1
_READ_FILE = 1 << 2
_READ_DIR = 1 << 3
_REMOVE_DIR = 1 << 4
_REMOVE_FILE = 1 << 5
_MAKE_DIR = 1 << 7
_MAKE_REG = 1 << 8
_RIGHTS_OF_VERSION_1 = (1 << 13) - 1
_TRUNCATE = 1 << 14  # Since version 3.
_SCOPE_SIGNAL = 1 << 1  # Since version 6.
_FILE_RIGHTS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE
_READ_ONLY = _EXECUTE | _READ_FILE | _READ_DIR
# This leaves out symbolic links, with which a process could make the reader of its results read any file.
_READ_WRITE = _READ_FILE | _READ_DIR | _WRITE_FILE | _TRUNCATE | _REMOVE_DIR | _REMOVE_FILE | _MAKE_DIR | _MAKE_REG

_PR_GET_SECCOMP = 21
_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2
_ALLOW = 0x7FFF_0000
_REFUSE = 0x0005_0000 | errno.EPERM
_FIRST_X32_CALL = 0x4000_0000

# The instructions of classic BPF, and the offsets of two fields of `struct seccomp_data`.
_LOAD = 0x20
_JUMP_IF_EQUAL = 0x15
_JUMP_IF_AT_LEAST = 0x35
_RETURN = 0x06
_CALL_OFFSET = 0
_ARCHITECTURE_OFFSET = 4


class _Architecture(NamedTuple):
    """The constant AUDIT_ARCH_*, and the numbers of socket, socketpair and io_uring_setup."""

    audit_id: int
    socket_calls: tuple[int, ...]


_ARCHITECTURES = {
    "x86_64": _Architecture(0xC000_003E, (41, 53, 425)),
    "aarch64": _Architecture(0xC000_00B7, (198, 199, 425)),
}


def missing_mechanisms() -> list[str]:
    """Return those of "Landlock" and "seccomp" that `confine` cannot use on this machine."""
    available = {"Landlock": _landlock_version() > 0, "seccomp": _has_seccomp()}
    return [name for name, is_available in available.items() if not is_available]


def confine(readable: Iterable[Path], writable: Iterable[Path]) -> None:
    """Limit this thread and its children to some files and directories, as far as the kernel can. This is permanent.

    Paths that do not exist are ignored.

    Raises:
        OSError: the kernel has a mechanism, but refused to apply it.
    """
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    if _landlock_version() > 0:
        _restrict_files(dict.fromkeys(readable, _READ_ONLY) | dict.fromkeys(writable, _READ_WRITE))
    if _has_seccomp():
        _refuse_sockets(_ARCHITECTURES[platform.machine()])


def _landlock_version() -> int:
    try:
        return _system_call(_LANDLOCK_CREATE_RULESET, None, 0, _QUERY_VERSION)
    except OSError:
        return 0


def _has_seccomp() -> bool:
    return platform.machine() in _ARCHITECTURES and libc().prctl(_PR_GET_SECCOMP, 0, 0, 0, 0) >= 0


def _restrict_files(rights_by_path: dict[Path, int]) -> None:
    version = _landlock_version()
    handled_rights = _RIGHTS_OF_VERSION_1 | (_TRUNCATE if version >= 3 else 0)
    scopes = _SCOPE_SIGNAL if version >= 6 else 0
    attributes = struct.pack("=QQQ", handled_rights, 0, scopes)
    ruleset = _system_call(_LANDLOCK_CREATE_RULESET, attributes, len(attributes), 0)

    for path, rights in rights_by_path.items():
        with suppress(FileNotFoundError):
            descriptor = os.open(path, os.O_PATH)
            valid_rights = handled_rights if path.is_dir() else handled_rights & _FILE_RIGHTS
            rule = struct.pack("=Qi", rights & valid_rights, descriptor)
            _system_call(_LANDLOCK_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
            os.close(descriptor)

    _system_call(_LANDLOCK_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _refuse_sockets(architecture: _Architecture) -> None:
    """Install the filter. It also refuses the calls of other architectures, which have other numbers."""
    refuse = _instruction(_RETURN, _REFUSE)
    program = [
        _instruction(_LOAD, _ARCHITECTURE_OFFSET),
        _instruction(_JUMP_IF_EQUAL, architecture.audit_id, skip_if_true=1),
        refuse,
        _instruction(_LOAD, _CALL_OFFSET),
        _instruction(_JUMP_IF_AT_LEAST, _FIRST_X32_CALL, skip_if_false=1),
        refuse,
    ]
    for number in architecture.socket_calls:
        program += [_instruction(_JUMP_IF_EQUAL, number, skip_if_false=1), refuse]
    program.append(_instruction(_RETURN, _ALLOW))

    code = ctypes.create_string_buffer(b"".join(program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    _prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header))


def _instruction(code: int, value: int, *, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", code, skip_if_true, skip_if_false, value)


def _prctl(option: int, first: int, second: int = 0) -> None:
    arguments = map(ctypes.c_ulong, (first, second, 0, 0))
    _checked(libc().prctl(option, *arguments))


def _system_call(*arguments: int | bytes | None) -> int:
    converted = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    return _checked(libc().syscall(*converted))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
