"""The project's own files, for the tests that read the source code or the documentation."""

from __future__ import annotations

import ast
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parents[3]

TEXT_SUFFIXES = {".py", ".toml", ".md", ".sh", ".yaml", ".yml", ".sql", ".txt", ".cfg", ".tf", ".c", ".go", ".svg", ""}
HIDDEN_SOURCES = {".ci", ".github", ".gitignore", ".pre-commit-config.yaml"}  # Tools create all other hidden files.
GENERATED_DIRECTORIES = {"__pycache__", "build", "dist"}


@dataclass(frozen=True)
class Source:
    """One file, by its path relative to the repository root."""

    name: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text, self.name)

    @property
    def package(self) -> str:
        return PurePosixPath(self.name).parts[0]


@cache
def project_files() -> list[Path]:
    """List the project's own files, without walking virtual environments, caches or cluster data."""
    tops = [top for top in ROOT.iterdir() if top.name in HIDDEN_SOURCES or not top.name.startswith(".")]
    files = [file for top in tops if top.name not in GENERATED_DIRECTORIES for file in (top, *top.rglob("*"))]
    return sorted(file for file in files if file.is_file() and "__pycache__" not in file.parts)


@cache
def text_files() -> list[Source]:
    files = [file for file in project_files() if file.suffix in TEXT_SUFFIXES]
    return [Source(file.relative_to(ROOT).as_posix(), file.read_text("utf-8", "replace")) for file in files]


def python_files() -> list[Source]:
    return [source for source in text_files() if source.name.endswith(".py")]


@contextmanager
def short_lived_syntax_trees() -> Iterator[None]:
    """Keep millions of nodes from slowing down the garbage collector, in the block and in all later tests."""
    gc.disable()
    try:
        yield
    finally:
        text_files.cache_clear()
        gc.enable()
