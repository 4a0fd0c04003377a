"""The power cut scenario for the directories of write intents and their pending records."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from chaos.powercut.scenario import Ack, RecordAck
from consensus.model.names import Digest, RepositoryName, StoreId
from consensus.state.commands.base import SYSTEM
from consensus.state.commands.blobs import BlobDescriptor
from consensus.state.commands.intents import PendingBlob
from node.registry.intents.pending import PendingRecords


class PendingRecordScenario:
    """Acknowledges blobs under two intents, and ends the first of them.

    An acknowledged record must stay until it has been committed. The directory of a closed intent must not return,
    because the member would acknowledge blobs under it while the entry that ends the intent is on its way to the log.
    """

    name: ClassVar[str] = "pending records"
    covers: ClassVar[tuple[str, ...]] = (
        "node/registry/intents/",
        "consensus/system/atomic_file.py",
        "consensus/system/directories.py",
    )
    dense_changes: ClassVar[int] = 999
    repeats: ClassVar[int] = 2

    def prepare(self, directory: Path) -> None:
        """Do nothing: the scenario covers a member's first intent."""

    def run(self, directory: Path, ack: RecordAck) -> None:
        """Add a record to each intent, commit the first record, and close the intent that is then empty."""
        records = PendingRecords(directory)
        intents = []
        for _ in range(2):
            intent = records.create_intent()
            records.add(_command(intent), SYSTEM)
            ack(("acknowledged", intent))
            intents.append(intent)

        (first,) = records.find(intents[:1])
        ack(("committed", intents[0]))
        records.remove([first])
        for intent in records.close_intents(intents):
            ack(("closed", intent))

    def resume(self, directory: Path, ack: RecordAck) -> None:
        """Close the intents that have no records, and acknowledge a blob under a new one."""
        records = PendingRecords(directory)
        for intent in records.close_intents(list(records.intents())):
            ack(("closed", intent))

        intent = records.create_intent()
        records.add(_command(intent), SYSTEM)
        ack(("acknowledged", intent))

    def check(self, directory: Path, acks: Sequence[Ack]) -> None:
        """Check that each record that has not been committed is intact, and that no closed intent has returned."""
        records = PendingRecords(directory)
        for event, intent in acks:
            if event == "closed":
                assert intent not in records.intents(), f"the closed intent {intent} has returned"
            elif event == "acknowledged" and ("committed", intent) not in acks:
                commands = [record.pending for record in records.find([intent])]
                assert commands == [_command(intent)], f"the record of intent {intent} is lost"


def _command(intent: str) -> PendingBlob:
    blob = BlobDescriptor(Digest("sha256", intent * 2), 1)
    return PendingBlob(intent, 1, RepositoryName("team/app"), StoreId("1" * 32), blob)
