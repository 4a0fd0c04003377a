"""RPM module streams, such as nodejs:22 and nodejs:24, whose packages have the same names and separate fixes.

An OSV record has no field for the stream. Its summary usually names it, as in "Important: nodejs:22 security update",
and the release of each modular package contains "module".
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

_MODULAR_RELEASE = re.compile(r"\.module[+_]")
_ERRATUM_ID = re.compile(r"\b[A-Z]{4}-\d{4}:\d+")  # ALSA-2022:5468 looks like a stream.
_STREAM = re.compile(r"([A-Za-z][\w.+-]*):(\w+(?:\.\w+)*)")


class Stream(NamedTuple):
    """A module and one of its streams."""

    module: str
    name: str


class Build(NamedTuple):
    """An installed or a fixed RPM package: its version and release without the epoch, and its streams if known."""

    version: str
    streams: frozenset[Stream]

    @property
    def is_modular(self) -> bool:
        """Whether it belongs to a module."""
        return bool(self.streams or _MODULAR_RELEASE.search(self.version))

    @property
    def major(self) -> str:
        """The first component of the version."""
        return re.split(r"[.-]", self.version)[0]

    def is_numbered_as(self, stream: Stream) -> bool:
        """Return whether the version shows the stream, as 22.1.0-1 and npm's 10.9.2-1.22.1.0.1 do for nodejs:22."""
        return bool(re.search(rf"(^|-\d+\.){re.escape(stream.name)}[.-]", self.version))


def parse_build(version: str, text: str) -> Build:
    """Return a build with the streams that `text` names. Advisories for a module also cover its -devel module."""
    streams = frozenset(Stream(module.removesuffix("-devel"), name) for module, name in _STREAM.findall(text))
    return Build(version.rpartition(":")[2], streams)


def parse_fix(version: str, summary: str) -> Build:
    """Return the build that an advisory names as its fix."""
    may_be_modular = not version or _MODULAR_RELEASE.search(version)
    return parse_build(version, _ERRATUM_ID.sub("", summary) if may_be_modular else "")


def is_same_stream(installed: Build, fix: Build, all_fixes: Sequence[Build]) -> bool | None:
    """Return whether a fix is meant for the installed package, or None if that is unknown.

    `all_fixes` are those of all advisories for a package of this name.
    """
    if not fix.version and not fix.streams:
        return True
    if not installed.is_modular or not fix.is_modular:
        return installed.is_modular == fix.is_modular
    if installed.streams and fix.streams:
        return bool(installed.streams & fix.streams)

    for known, other in ((installed, fix), (fix, installed)):
        numbered = [stream for stream in known.streams if known.is_numbered_as(stream)]
        if numbered:
            return any(map(other.is_numbered_as, numbered))

    if fix.streams:
        return _is_in_inferred_stream(installed, fix, all_fixes)
    if installed.major == fix.major:
        return True
    has_own_fixes = any(other.is_modular and other.major == installed.major for other in all_fixes)
    return False if has_own_fixes and not installed.streams else None


def _is_in_inferred_stream(installed: Build, fix: Build, all_fixes: Sequence[Build]) -> bool | None:
    """Infer the stream from the advisories that shipped this very build, or else from all that name the package."""
    named = [other for other in all_fixes if other.streams]
    shipped_by = [other for other in named if other.version == installed.version]
    verdicts = {bool(other.streams & fix.streams) for other in shipped_by or named}
    return verdicts.pop() if len(verdicts) == 1 else None
