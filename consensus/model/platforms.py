"""Platforms such as `linux/arm64/v8`, and the rules by which containerd matches them (containerd/platforms)."""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

# Stored rules must stay valid, so these lists can only grow. A new name needs a new cluster version.
OPERATING_SYSTEMS = (
    *("aix", "android", "darwin", "dragonfly", "freebsd", "hurd", "illumos", "ios", "js", "linux", "nacl", "netbsd"),
    *("openbsd", "plan9", "solaris", "wasi", "wasip1", "wasip2", "windows", "zos"),
)
ARCHITECTURES = (
    *("386", "amd64", "amd64p32", "arm", "arm64", "arm64be", "armbe", "loong64", "mips", "mips64", "mips64le"),
    *("mips64p32", "mips64p32le", "mipsle", "ppc", "ppc64", "ppc64le", "riscv", "riscv64", "s390", "s390x", "sparc"),
    *("sparc64", "wasm", "wasm32"),
)

_SYNTAX = re.compile(r"([\w.-]+)/([\w.-]+)(?:/([\w.-]+))?", re.ASCII)
_ARCHITECTURE_ALIASES = {"x86_64": "amd64", "x86-64": "amd64", "aarch64": "arm64"}
_ALIASES_WITH_VARIANT = {"i386": ("386", ""), "armhf": ("arm", "v7"), "armel": ("arm", "v6")}
_VARIANT_ALIASES = {
    "amd64": {"v1": ""},
    "arm": {"": "v7", "5": "v5", "6": "v6", "7": "v7", "8": "v8"},
    "arm64": {"8": "", "v8": "", "v8.0": "", "9": "v9", "9.0": "v9", "v9.0": "v9"},
}
# The normalized variants, oldest first. A machine also runs the images of the variants before its own.
_ARM64_V8 = ("", *(f"v8.{minor}" for minor in range(1, 10)))
_ARM64_V9 = ("v9", *(f"v9.{minor}" for minor in range(1, 8)))
_VARIANTS = {"amd64": ("", "v2", "v3", "v4"), "arm": ("v5", "v6", "v7", "v8"), "arm64": _ARM64_V8 + _ARM64_V9}
_VARIANT_RANGES = {"amd64": "v1 to v4", "arm": "v5 to v8", "arm64": "v8 to v8.9, and v9 to v9.7"}
_32_BIT_FALLBACKS = {"amd64": ("386", ""), "arm64": ("arm", "v8")}


class Platform(NamedTuple):
    """A platform in normalized form. It has no `os.version` and no `os.features`, because matching ignores them."""

    os: str
    architecture: str
    variant: str = ""


def normalize_platform(os: str, architecture: str, variant: str = "") -> Platform:
    """Return a platform in lower case and without aliases, so that `aarch64` and `arm64/v8` equal `arm64`.

    An empty `os` means Linux, as it does for containerd on Linux.
    """
    os = os.lower() or "linux"
    if os == "macos":
        os = "darwin"

    architecture = architecture.lower()
    if architecture in _ALIASES_WITH_VARIANT:
        return Platform(os, *_ALIASES_WITH_VARIANT[architecture])

    architecture = _ARCHITECTURE_ALIASES.get(architecture, architecture)
    variant = variant.lower()
    variant = _VARIANT_ALIASES.get(architecture, {}).get(variant, variant)
    return Platform(os, architecture, variant)


@lru_cache(maxsize=1024)
def parse_platform(text: str) -> Platform:
    """Parse `OS/ARCHITECTURE` or `OS/ARCHITECTURE/VARIANT`.

    Unlike containerd, this rejects unknown names, because a misspelled platform would silently select nothing.

    Raises:
        ValueError: the text is not a known platform. The message says how to correct it.
    """
    if "(" in text:
        raise ValueError("leave out the version of the operating system, because all versions match")
    match = _SYNTAX.fullmatch(text)
    if not match:
        raise ValueError("write OS/ARCHITECTURE or OS/ARCHITECTURE/VARIANT, such as linux/amd64 or linux/arm/v7")

    platform = normalize_platform(*match.groups(default=""))
    if platform.os == "unknown":
        raise ValueError("leave it out, because attestations are replicated with the images that they describe")
    _require_known("operating system", platform.os, OPERATING_SYSTEMS)
    _require_known("architecture", platform.architecture, ARCHITECTURES)

    variants = _VARIANTS.get(platform.architecture)
    if variants and platform.variant not in variants:
        raise ValueError(f"the variants of {platform.architecture} are {_VARIANT_RANGES[platform.architecture]}")
    return platform


@lru_cache(maxsize=1024)
def runnable_platforms(machine: Platform) -> tuple[Platform, ...]:
    """Return the platforms whose images containerd pulls on a machine, the most preferred first (`platforms.Only`).

    These are the machine's own platform, then older variants, and then the 32-bit architecture. `machine` must be a
    result of `parse_platform`.
    """
    platforms = [machine._replace(variant=variant) for variant in reversed(_supported_variants(machine))]
    if fallback := _32_BIT_FALLBACKS.get(machine.architecture):
        platforms += runnable_platforms(Platform(machine.os, *fallback))
    return tuple(platforms)


def _supported_variants(machine: Platform) -> Sequence[str]:
    """Return the variants of its own architecture that a machine can run, oldest first."""
    if machine.architecture == "arm64" and machine.variant in _ARM64_V9:
        minor = _ARM64_V9.index(machine.variant)
        return _ARM64_V8[: minor + 6] + _ARM64_V9[: minor + 1]  # Armv9.0 includes Armv8.5, Armv9.1 Armv8.6, and so on.

    variants = _VARIANTS.get(machine.architecture, (machine.variant,))
    return variants[: variants.index(machine.variant) + 1]


def _require_known(noun: str, name: str, known: Sequence[str]) -> None:
    if name in known:
        return
    similar = difflib.get_close_matches(name, known, n=1)
    hint = f"did you mean {similar[0]}?" if similar else f"use one of {', '.join(known)}"
    raise ValueError(f"the {noun} is unknown; {hint}")
