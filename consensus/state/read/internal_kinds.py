"""Typed access to the resources that only the cluster writes."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass

import msgspec

from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import get_resource, list_resources
from consensus.state.read.view import ReadTxn


@dataclass(frozen=True, slots=True)
class InternalKind[T]:
    """A kind of resource that only the cluster writes, and that the API does not expose.

    The JSON of `spec_type` is a stored format, so the type must decode what every release has written.

    Such resources usually describe the cluster that wrote them, so a restore drops them unless `is_restored` is set.
    """

    name: str
    spec_type: type[T]
    _: KW_ONLY
    is_restored: bool = False

    def decode(self, spec: bytes) -> T:
        """Decode a stored spec."""
        return msgspec.json.decode(spec, type=self.spec_type)

    def get(self, txn: ReadTxn, name: str) -> T | None:
        """Return the spec of a resource, or None if the resource does not exist."""
        stored = get_resource(txn, self.name, name)
        return self.decode(stored.spec) if stored else None

    def list(self, txn: ReadTxn) -> dict[str, T]:
        """Return all specs by the names of their resources, in ASCII order."""
        return {stored.name: self.decode(stored.spec) for stored in list_resources(txn, self.name)}

    def write(self, name: str, spec: T | None, expected: int | None = None, owner: str = "") -> ResourceWrite:
        """Return the write that stores a resource, or that deletes it if `spec` is None."""
        encoded = None if spec is None else msgspec.json.encode(spec)
        return ResourceWrite(self.name, name, encoded, expected, owner)
