"""The two levels of navigation: the console's fixed sections, and the tabs that features add to them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple


class NavigationSection(NamedTuple):
    """An entry of the top bar. If it has `actions`, only users who have one of them see it."""

    label: str
    actions: tuple[str, ...] = ()


SECTIONS = {  # The key is the first segment of a path below /ui.
    "projects": NavigationSection("Projects"),
    "repositories": NavigationSection("Repositories"),
    "activity": NavigationSection("Activity"),
    "policies": NavigationSection("Policies", ("inspect", "grant")),
    "security": NavigationSection("Security"),
    "access": NavigationSection("Access"),
    "settings": NavigationSection("Settings", ("inspect", "grant")),
    "operations": NavigationSection("Operations", ("inspect",)),
}


@dataclass(frozen=True, slots=True)
class Tab:
    """The navigation entry of a page.

    Attributes:
        path: The page's path below /ui. Its first segment must be a key of `SECTIONS`.
        position: The tabs of a section are sorted by this number, and the section links to the first one.
        actions: If there are any, only users who have one of them see the tab. The API still authorizes each request.
    """

    label: str
    path: str
    _: KW_ONLY
    position: int
    actions: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if _section_of(self.path) not in SECTIONS:
            raise ValueError(f"the path {self.path} of the tab {self.label} is in no section of the console")


class NavigationLink(NamedTuple):
    """A section or tab as a page shows it. `path` is below /ui."""

    label: str
    path: str
    is_current: bool


class Navigation:
    """The links that one user sees on the page at `path`. `can` returns whether the user has an action."""

    def __init__(self, tabs: Sequence[Tab], path: str, can: Callable[[str], bool]) -> None:
        self._tabs = sorted(tabs, key=lambda tab: tab.position)
        self._path = path
        self._section = _section_of(path)
        self._can = can

    @property
    def title(self) -> str:
        """The label of the page's section."""
        return SECTIONS[self._section].label

    def sections(self) -> list[NavigationLink]:
        """Return the sections in which the user sees a tab."""
        links = []
        for name, section in SECTIONS.items():
            tabs = self._visible_tabs(name)
            if tabs and self._is_visible(section):
                links.append(NavigationLink(section.label, tabs[0].path, is_current=name == self._section))
        return links

    def tabs(self) -> list[NavigationLink]:
        """Return the tabs of the page's section. The current one has the longest path that contains the page."""
        enclosing = [tab.path for tab in self._tabs if f"{self._path}/".startswith(f"{tab.path}/")]
        current = max(enclosing, key=len, default=None)
        return [
            NavigationLink(tab.label, tab.path, is_current=tab.path == current)
            for tab in self._visible_tabs(self._section)
        ]

    def _visible_tabs(self, section: str) -> list[Tab]:
        return [tab for tab in self._tabs if _section_of(tab.path) == section and self._is_visible(tab)]

    def _is_visible(self, entry: NavigationSection | Tab) -> bool:
        return not entry.actions or any(self._can(action) for action in entry.actions)


def _section_of(path: str) -> str:
    segment = path.split("/")[1]
    return "repositories" if segment == "images" else segment
