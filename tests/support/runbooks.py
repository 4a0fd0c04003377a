"""Takes the commands that a test runs from a runbook in docs/how-to, so that the page cannot go out of date."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

RUNBOOKS = Path(__file__).resolve().parents[2] / "docs" / "how-to"

_BLOCK = re.compile(r"^ *```(?:sh|bash|console)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


class Runbook:
    """The `meridian` commands in the shell blocks of one page, or of one of its sections."""

    def __init__(self, text: str) -> None:
        lines = "".join(_BLOCK.findall(text)).replace("\\\n", " ").splitlines()
        commands = [line.strip().removeprefix("$ ") for line in lines]
        self.commands = [shlex.split(each, comments=True)[1:] for each in commands if each.startswith("meridian ")]
        self.used: list[list[str]] = []

    def arguments(self, start: str, replacements: Mapping[str, object] | None = None) -> list[str]:
        """Return the arguments of the page's command that begins with `start`, preferring one that was not used yet.

        `replacements` maps the page's example values, such as paths and addresses, to those of the test.
        """
        words = start.split()
        matching = [each for each in self.commands if each[: len(words)] == words]
        assert matching, f"the runbook has no command that begins with `meridian {start}`"
        command = next((each for each in matching if each not in self.used), matching[0])
        self.used.append(command)
        for old, new in (replacements or {}).items():
            command = [word.replace(old, str(new)) for word in command]
        return command


def read_runbook(page: str, section: str = "") -> Runbook:
    """Return the commands of a page, or of its `## section`."""
    text = (RUNBOOKS / page).read_text("utf-8")
    return Runbook(text.split(f"\n## {section}\n")[1].split("\n## ")[0] if section else text)


@contextmanager
def runbook(page: str, section: str = "") -> Iterator[Runbook]:
    """Yield the commands of a page, or of its `## section`, and check afterwards that the test used all of them."""
    book = read_runbook(page, section)
    yield book
    unused = [shlex.join(each) for each in book.commands if each not in book.used]
    assert not unused, f"no test runs these commands of {page}: {unused}"
