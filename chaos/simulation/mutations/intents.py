"""Mutations that each remove one guard of write intents. The rules are in the docstring of `node.registry.intents`."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

from chaos.simulation.mutations.patches import Patch, edited
from consensus.state.apply import blobs, removal
from consensus.state.apply import intents as handlers
from consensus.state.commands.intents import PendingBlob
from node.features.placement.gc.erasure import BlobEraser
from node.features.placement.intents.controller import IntentController
from node.registry import manifest_push
from node.registry.intents import pending
from node.registry.intents.holder import IntentHolder
from node.registry.intents.lookup import IntentLookup
from node.registry.intents.writer import IntentWriter


class IntentGuard(NamedTuple):
    """The patches that remove a guard, and a seed that detected their effect when it was recorded."""

    seed: int
    patches: Callable[[], list[Patch]]


def _edit(seed: int, target: type | ModuleType, name: str, old: str, new: str) -> IntentGuard:
    return IntentGuard(seed, lambda: [edited(target, name, [(old, new)])])


def _without_fence(seed: int, module: ModuleType) -> IntentGuard:
    return IntentGuard(seed, lambda: [(module, "add_fence", lambda *_: None)])


def _is_fenced(rows: Callable[..., list[Any]], record: PendingBlob) -> bool:
    """Replace `is_superseded`, without its check that the intent is open."""
    fences = rows(_FENCE, record.repository.value, record.blob.digest.packed)
    return any(entry > record.after_index for (entry,) in fences)


_FENCE = "SELECT entry FROM repositories r CROSS JOIN intent_fences ON repository = r.id WHERE name = ? AND digest = ?"
_PROPOSE_RECORD = "with acting_as(batch[0].actor):"
_CLOSE_INTENTS = "await asyncio.to_thread(self.records.close_intents, intents)"
_OWN_INTENTS = "intents = await self.read_local(lambda txn: self.own_intents(txn, None))"
_EMPTY_INTENTS = "[intent for intent in intents if not await self.find([intent])]"

INTENT_GUARDS: dict[str, IntentGuard] = {
    "intents 2: the intent is stable before it is used": _edit(
        78, IntentWriter, "_find_intent", "txn.observe(found.mod_index)", "txn.mod_index = 0"
    ),
    "intents 2: the blob's last deletion is stable": _edit(
        18, IntentWriter, "_find_intent", "txn.observe(found.fence_index)", "pass"
    ),
    "intents 2: the record is synced before the acknowledgement": _edit(
        3, pending.PendingRecords, "add", "atomic_file.put(path, ", "Path(path).write_bytes("
    ),
    "intents 2: the record is removed only when its entry is stable": _edit(
        3, IntentHolder, "_commit_batch", _PROPOSE_RECORD, f"self.records.remove(batch)\n        {_PROPOSE_RECORD}"
    ),
    "intents 3: a lookup asks the holders": _edit(3, IntentLookup, "read", "result is None and holders", "False"),
    "intents 3: a lookup reads again after an answer": _edit(3, IntentLookup, "read", "read_again, is_opt", "is_opt"),
    "intents 3: a lookup fails if a holder does not answer": _edit(
        8, IntentLookup, "commit", "unreachable and not is_optional", "False"
    ),
    "intents 3: a manifest asks the holders": _edit(
        1, manifest_push, "_find", "holders_of(txn, repository) if absent else []", "[]"
    ),
    "intents 3: a rejected manifest is looked up again": _edit(
        238, manifest_push.ManifestPusher, "_push", "suppress(ManifestIncomplete)", "suppress()"
    ),
    "intents 3: a holder does not rely on its own state": _edit(
        8, IntentHolder, "commit_blobs", "if intents is None:", f"{_OWN_INTENTS}\n        if False:"
    ),
    "intents 3: pending records are committed before an erasure": _edit(
        77, BlobEraser, "release", "await self.intents.commit_in_store(digests)", "False"
    ),
    "intents 4: a deletion leaves a fence": _without_fence(12, blobs),
    "intents 4: a purge leaves a fence": _without_fence(94, removal),
    "intents 4: the holder does not report a superseded record": _edit(
        12, IntentLookup, "pending_size", " if is_current(txn, record.pending)", ""
    ),
    "intents 4: the records of an ended intent are refused": IntentGuard(
        76, lambda: [(handlers, "is_superseded", _is_fenced)]
    ),
    "intents 5: the directory is closed before the intent ends": _edit(
        5,
        IntentHolder,
        "end",
        _CLOSE_INTENTS,
        f"{_EMPTY_INTENTS}; asyncio.get_running_loop().call_later(3, self.records.close_intents, closed)",
    ),
    "intents 5: only an empty intent ends": _edit(
        21, pending, "_remove_unless_pending", "any(name.endswith(_PENDING) for name in names)", "False"
    ),
    "intents 5: the controller commits abandoned records": _edit(
        16, IntentController, "run_round", "await self._commit_old_records(list(versions))", "pass"
    ),
    "intents 5: an intent without a directory ends": _edit(
        2, IntentController, "run_round", "if intent not in versions]", "if False]"
    ),
}
