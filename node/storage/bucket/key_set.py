"""A compact set of object names, which uses eight bytes per name."""

from __future__ import annotations

from array import array
from bisect import bisect_left


class KeySet:
    """A set of hexadecimal names, represented by their first 64 bits.

    Those bits must be random, so that names do not collide. Add all names and call `freeze` before testing membership.
    """

    def __init__(self) -> None:
        self._numbers = array("Q")

    def add(self, name: str) -> None:
        """Add a name. This must happen before `freeze`."""
        self._numbers.append(_number(name))

    def freeze(self) -> None:
        """Sort the names so that they can be looked up."""
        self._numbers = array("Q", sorted(self._numbers))

    def __contains__(self, name: str) -> bool:
        number = _number(name)
        index = bisect_left(self._numbers, number)
        return index < len(self._numbers) and self._numbers[index] == number


def _number(name: str) -> int:
    return int(name.replace("-", "")[:16], 16)
