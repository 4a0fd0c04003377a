"""The regions that residency rules deny to a repository."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class DeniedRegions:
    """A set of denied regions, which is false if it is empty.

    An allow list denies every other name, including those of regions that do not exist yet. The set therefore cannot be
    iterated: use `in` or `among`. Every set that is not empty contains "", which stands for an unknown region.
    """

    _names: frozenset[str] = frozenset()
    _is_allow_list: bool = False

    @classmethod
    def only(cls, denied: Iterable[str]) -> DeniedRegions:
        """Return the set that denies these regions."""
        return cls(frozenset(denied))

    @classmethod
    def all_except(cls, allowed: Iterable[str]) -> DeniedRegions:
        """Return the set that denies all other regions."""
        return cls(frozenset(allowed), _is_allow_list=True)

    def __contains__(self, region: str) -> bool:
        if not region:
            return bool(self)
        return (region in self._names) != self._is_allow_list

    def __bool__(self) -> bool:
        return self._is_allow_list or bool(self._names)

    def __or__(self, other: DeniedRegions) -> DeniedRegions:
        if self._is_allow_list:
            return self.all_except(self._names - other.among(self._names))
        if other._is_allow_list:
            return other | self
        return self.only(self._names | other._names)

    def __sub__(self, other: DeniedRegions) -> DeniedRegions:
        """Return the regions that this set denies and `other` allows."""
        if other._is_allow_list:
            return self.only(self.among(other._names))
        if self._is_allow_list:
            return self.all_except(self._names | other._names)
        return self.only(self._names - other._names)

    def __le__(self, other: DeniedRegions) -> bool:
        return not self - other

    def __str__(self) -> str:
        names = ", ".join(sorted(self._names))
        if self._is_allow_list:
            return f"every region except {names}" if names else "every region"
        return names or "no region"

    def among(self, regions: Iterable[str]) -> frozenset[str]:
        """Return those of `regions` that are denied."""
        return frozenset(region for region in regions if region in self)


NONE_DENIED = DeniedRegions()
