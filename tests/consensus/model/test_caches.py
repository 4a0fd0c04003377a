"""Eviction from a shared cache."""

from __future__ import annotations

from consensus.model.caches import make_room


def test_one_owner_evicts_only_its_own_oldest_entries() -> None:
    entries = {(f"quiet-{number % 4}", number): None for number in range(40)}
    quiet = set(entries)
    for number in range(1000):
        make_room(entries, 100, lambda key, _: key[0])
        entries["busy", number] = None
        assert len(entries) <= 100
    assert entries.keys() >= quiet | {("busy", number) for number in range(970, 1000)}
