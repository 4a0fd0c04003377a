"""The format of the golden data: a log and a snapshot for each cluster version, as its release wrote them.

`tests/consensus/golden/v<version>/` has these files:

- `log.jsonl`: one entry per line, with its payload in Base64 and the result of applying it.
- `snapshot.sqlite.xz` and `snapshot.meta`: the state after the last entry, and the encoded metadata of that snapshot.
- `state.sha256`: the hash of that state.
- `formats.txt`, from version 11 on: the other formats and the public names, as `formats.py` describes them.

Every log continues `start.sqlite.xz`, a populated state that release 0.10 has just raised to cluster version 10.
"""

from __future__ import annotations

import lzma
from pathlib import Path
from typing import Any

import msgspec

from consensus.db import snapshot
from consensus.db.snapshot import SnapshotMeta, VerifiedSnapshot
from consensus.log.port import Entry
from consensus.state.commands import CommandResult

ROOT = Path(__file__).resolve().parents[2] / "consensus" / "golden"
FROZEN_VERSION = 11  # The data up to this cluster version has been released, and must not change.
CLUSTER_ID = "cluster"
MEMBERSHIP = "membership"


class GoldenEntry(msgspec.Struct, frozen=True):
    """A log entry and its result. `command` is the name of the command, MEMBERSHIP, or empty for a no-op entry."""

    index: int
    command: str
    result: dict[str, Any]
    payload: bytes

    @property
    def entry(self) -> Entry:
        return Entry(self.index, self.payload, is_noop=not self.command, is_membership=self.command == MEMBERSHIP)


class GoldenData:
    """The golden data of one cluster version."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.directory = ROOT / f"v{version}"

    def log(self) -> list[GoldenEntry]:
        return msgspec.json.Decoder(GoldenEntry).decode_lines((self.directory / "log.jsonl").read_bytes())

    def state_hash(self) -> str:
        return (self.directory / "state.sha256").read_text().strip()

    def formats(self) -> dict[str, str]:
        lines = (self.directory / "formats.txt").read_text("utf-8").splitlines()
        return dict(line.split(": ", 1) for line in lines)

    def write_formats(self, formats: dict[str, str]) -> None:
        lines = [f"{path}: {description}\n" for path, description in sorted(formats.items())]
        (self.directory / "formats.txt").write_text("".join(lines), "utf-8")

    def snapshot(self, target: Path) -> VerifiedSnapshot:
        """Decompress the snapshot into the file `target`, and verify it."""
        target.write_bytes(lzma.decompress((self.directory / "snapshot.sqlite.xz").read_bytes()))
        return snapshot.verify(target, SnapshotMeta.decode((self.directory / "snapshot.meta").read_bytes()), CLUSTER_ID)

    def write(self, log: list[GoldenEntry], state_hash: str, verified: VerifiedSnapshot) -> None:
        self.directory.mkdir(exist_ok=True)
        (self.directory / "log.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(log))
        (self.directory / "state.sha256").write_text(f"{state_hash}\n")
        (self.directory / "snapshot.sqlite.xz").write_bytes(lzma.compress(verified.path.read_bytes()))
        (self.directory / "snapshot.meta").write_bytes(verified.metadata.encode())


def start_snapshot(target: Path) -> VerifiedSnapshot:
    """Decompress the state that precedes the golden logs into the file `target`."""
    target.write_bytes(lzma.decompress((ROOT / "start.sqlite.xz").read_bytes()))
    return snapshot.verify(target, snapshot.describe(target, 1), CLUSTER_ID)


def describe_result(result: CommandResult) -> dict[str, Any]:
    """Return a result as JSON values, without the fields that have their default value."""
    return dict(msgspec.json.decode(msgspec.json.encode(result, enc_hook=str)))
