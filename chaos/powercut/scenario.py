"""The interface between `chaos.powercut.run` and the scenarios that it interrupts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, ClassVar, Protocol

Ack = tuple[Any, ...]
RecordAck = Callable[[Ack], None]


class PowerCutScenario(Protocol):
    """A small program that exercises one on-disk component and can be interrupted at any file system change.

    `prepare` runs to completion, and its result must be durable. `run` and `resume` may be interrupted at any point,
    and may then raise any exception. They call `ack` wherever the real code would report success to its caller. `check`
    runs after the crash.
    """

    name: ClassVar[str]
    covers: ClassVar[tuple[str, ...]]  # The source files whose fsyncs this scenario depends on.
    # The power is cut at each of the last this many changes. Earlier changes are only sampled.
    dense_changes: ClassVar[int]
    # How often each of those cuts is repeated in the modes where unsynced data survives at random.
    repeats: ClassVar[int]

    def prepare(self, directory: Path) -> None:
        """Create the files that exist before the scenario starts."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Perform the writes under test, and call `ack` for each result that must survive a crash."""

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Do what a restarted process would do."""

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Verify that every acknowledged result survived.

        Raises an AssertionError, or the error with which a node would fail to start.
        """
