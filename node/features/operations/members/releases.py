"""The names of releases. The package `packaging` would do this too, but the client has no room for it."""

from __future__ import annotations

import re
from typing import NamedTuple

_NUMBER = "(?:0|[1-9][0-9]{0,8})"
_BUILD = r"[0-9A-Za-z]+(?:[-.][0-9A-Za-z]+)*"
_RELEASE = re.compile(
    rf"(?P<version>{_NUMBER}\.{_NUMBER}\.{_NUMBER})"
    rf"(?:[-.]?(?P<stage>a|b|rc|dev|post)\.?(?P<serial>{_NUMBER}))?(?:\+(?P<build>{_BUILD}))?"
)
_STAGES = (".dev", "a", "b", "rc", "", ".post")


class Release(NamedTuple):
    """A release. Its order and its text are those of PEP 440. `stage` is an index into _STAGES."""

    numbers: tuple[int, ...]
    stage: int
    serial: int
    build: str

    @classmethod
    def parse(cls, text: str) -> Release:
        """Parse a release in the spelling of PEP 440 or of SemVer. Raises ValueError."""
        match = _RELEASE.fullmatch(text)
        if match is None:
            raise ValueError(f"{text!r} is not a release")

        numbers = tuple(map(int, match["version"].split(".")))
        stage = [name.removeprefix(".") for name in _STAGES].index(match["stage"] or "")
        build = re.sub("[-_]", ".", match["build"] or "").lower()
        return cls(numbers, stage, int(match["serial"] or 0), build)

    def __str__(self) -> str:
        stage = _STAGES[self.stage]
        suffix = f"{stage}{self.serial}" if stage else ""
        return ".".join(map(str, self.numbers)) + suffix + (f"+{self.build}" if self.build else "")
