"""Reads resource documents from YAML and JSON files, and finds the line of a field for error messages.

PyYAML only composes the nodes. This module converts them to JSON values, so that it can reject what JSON cannot
express, and can bound the expansion of aliases. Error messages never quote the input, which may contain secrets.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml

from consensus.errors import DECODE_ERRORS
from consensus.system.text import BYTE_ORDER_MARK, decode, syntax_hint
from node.resources.kinds import schema_of
from node.resources.validation import explain
from node.schemas.resources import MAX_DOCUMENTS, ResourceDocument

MAX_FILE_BYTES = 4 * 1024 * 1024
MAX_EXPANDED_BYTES = 2 * 1024 * 1024  # The size of all documents as JSON. The server accepts no larger request.
MAX_DEPTH = 32
MAX_NUMBER_LENGTH = 100
SUFFIXES = (".yaml", ".yml", ".json")

# Notepad and TextEdit add .txt to the name that a user types, and the file manager hides that.
_READ_SUFFIXES = (*SUFFIXES, *(f"{suffix}.txt" for suffix in SUFFIXES))
_TAG = "tag:yaml.org,2002:"
_TOO_DEEP = f"the document is nested more than {MAX_DEPTH} levels deep"


class InvalidDocuments(Exception):
    """The input is invalid. Each argument is one error, as `FILE:LINE: field: message`."""


@dataclass(frozen=True, slots=True)
class SourceDocument:
    """A resource, and the YAML node that it was read from."""

    resource: ResourceDocument
    file: str
    node: yaml.Node

    def error(self, field: str, message: str) -> str:
        """Format an error in a field such as `spec.regions[0]`."""
        return _error(self.file, _line_of(self.node, field), field, message)


def to_mapping(document: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of a document in the order in which people write them, with the project before the name."""
    fields: dict[str, Any] = msgspec.to_builtins(document)
    identity = {name: fields[name] for name in ("kind", "project") if name in fields}
    return identity | fields


def describe_values(fields: dict[str, Any]) -> list[str]:
    """Return one short text for each field of a spec or a state, such as "keep_last: 10"."""
    return [f"{name}: {_describe_value(value)}" for name, value in fields.items()]


def _describe_value(value: object) -> str:
    if isinstance(value, dict):
        return "{" + "; ".join(describe_values(value)) + "}"
    if isinstance(value, list) and value:
        return ", ".join(map(_describe_value, value))
    if isinstance(value, str) and value:
        return " ".join(value.split())  # A key or a certificate has several lines.
    return msgspec.json.encode(value).decode()


def read_documents(paths: Sequence[Path]) -> list[SourceDocument]:
    """Read the documents of files, directories and standard input, which is the path `-`.

    Raises:
        InvalidDocuments: a file is malformed, or a document does not have the form of a resource.
        OSError: a file or directory cannot be read.
    """
    reader = _Reader()
    for path in paths:
        for file in _files(path, ()):
            if file == Path("-"):
                reader.read("<stdin>", sys.stdin.buffer.read(MAX_FILE_BYTES + 1))
            else:
                with file.open("rb") as stream:
                    reader.read(str(file), stream.read(MAX_FILE_BYTES + 1))

    if reader.errors:
        raise InvalidDocuments(*reader.errors)
    return reader.documents


def parse_documents(text: str, name: str) -> list[SourceDocument]:
    """Return the documents of a text, which errors call `name`. Raises InvalidDocuments."""
    reader = _Reader()
    reader.read(name, text.encode())
    if reader.errors:
        raise InvalidDocuments(*reader.errors)
    return reader.documents


def _files(path: Path, parents: tuple[Path, ...]) -> Iterator[Path]:
    # `Path.rglob` would silently skip an unreadable directory, and pruning would then delete its resources.
    if path == Path("-") or not path.is_dir():
        yield path
    elif path.resolve() not in parents:  # Symbolic links can form a cycle.
        for child in sorted(path.iterdir()):
            if not child.name.startswith(".") and (child.name.lower().endswith(_READ_SUFFIXES) or child.is_dir()):
                yield from _files(child, (*parents, path.resolve()))


class _Loader(yaml.SafeLoader):
    """A loader with a depth limit. It is not based on libyaml, because deep nesting can crash that composer."""

    _depth = 0

    def compose_node(self, parent: yaml.Node | None, index: Any) -> yaml.Node:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise yaml.MarkedYAMLError(problem=_TOO_DEEP, problem_mark=self.get_mark())
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node


class _Reader:
    """The documents and the errors of all files so far."""

    def __init__(self) -> None:
        self.documents: list[SourceDocument] = []
        self.errors: list[str] = []
        self._file = ""
        self._is_json = False
        self._size_bytes = 0

    def read(self, file: str, content: bytes) -> None:
        self._file = file
        try:
            for root in self._compose(self._decode(content)):
                nodes = root.value if isinstance(root, yaml.SequenceNode) else [root]
                for node in nodes:
                    self._add(node)
        except InvalidDocuments as error:
            self.errors += error.args

    def _decode(self, content: bytes) -> str:
        if len(content) > MAX_FILE_BYTES:
            raise self._invalid(content.count(b"\n") + 1, f"the file exceeds the limit of {MAX_FILE_BYTES} bytes")
        try:
            text = decode(content, self._file)
        except OSError as error:
            raise InvalidDocuments(f"{self._file}: {error.strerror}") from error
        text = text.replace(f"\n{BYTE_ORDER_MARK}", "\n")  # Each of several concatenated files can have one.
        self._is_json = False
        with suppress(*DECODE_ERRORS):
            self._is_json = bool(msgspec.json.decode(text, type=msgspec.Raw))
        return text.replace("\t", " ") if self._is_json else text  # YAML does not allow indentation with tabs.

    def _compose(self, text: str) -> Iterator[yaml.Node]:
        try:
            loader = _Loader(text)
            while loader.check_node():
                node = loader.get_node()
                if node and node.tag != f"{_TAG}null":
                    yield node
        except yaml.reader.ReaderError as error:
            raise self._invalid(
                text.count("\n", 0, error.position) + 1, "invalid YAML: unprintable character"
            ) from error
        except yaml.MarkedYAMLError as error:
            context = f" ({error.context} on line {error.context_mark.line + 1})" if error.context_mark else ""
            line = (error.problem_mark or loader.get_mark()).line + 1
            hint = "; indent with spaces, and not with tabs" if "'\\t'" in str(error.problem) else syntax_hint(text)
            raise self._invalid(line, f"invalid YAML: {error.problem}{context}{hint}") from error
        except (ValueError, OverflowError) as error:
            raise self._invalid(loader.line + 1, "invalid YAML: an escape or a directive is out of range") from error

    def _add(self, node: yaml.Node) -> None:
        if len(self.documents) + len(self.errors) >= MAX_DOCUMENTS:
            raise self._invalid(node.start_mark.line + 1, f"the input has more than {MAX_DOCUMENTS} documents")
        if not isinstance(node, yaml.MappingNode):
            raise self._invalid(node.start_mark.line + 1, "expected a mapping with the keys kind, name and spec")
        try:
            resource = msgspec.convert(self._convert(node, "", ()), ResourceDocument)
            self.documents.append(SourceDocument(resource, self._file, node))
        except msgspec.ValidationError as error:
            message, field = explain(error, _SCHEMA)
            self.errors.append(_error(self._file, _line_of(node, field), field, message))

    def _convert(self, node: yaml.Node, field: str, parents: tuple[yaml.Node, ...]) -> Any:
        """Convert a node to a JSON value. `field` is its path, and `parents` are the nodes that enclose it."""
        tag = node.tag.removeprefix(_TAG)
        self._size_bytes += 3 + (len(node.value) if isinstance(node, yaml.ScalarNode) else 0)
        if self._size_bytes > MAX_EXPANDED_BYTES:
            problem = f"the input exceeds {MAX_EXPANDED_BYTES} bytes, with its aliases expanded"
        elif node in parents:
            problem = "an alias refers to a node that contains it"
        elif len(parents) >= MAX_DEPTH:
            problem = _TOO_DEEP
        elif isinstance(node, yaml.MappingNode) and tag == "map":
            return self._mapping(node, field, (*parents, node))
        elif isinstance(node, yaml.SequenceNode) and tag == "seq":
            return [self._convert(item, f"{field}[{i}]", (*parents, node)) for i, item in enumerate(node.value)]
        else:
            try:
                return _scalar(node, tag, is_json=self._is_json)
            except ValueError as error:
                problem = str(error)
        raise self._invalid(_line_of(parents[0] if parents else node, field), problem, field)

    def _mapping(self, node: yaml.MappingNode, field: str, parents: tuple[yaml.Node, ...]) -> dict[str, Any]:
        values: dict[str, Any] = {}
        merged: dict[str, Any] = {}
        for key, child in node.value:
            if key.tag == f"{_TAG}merge":
                sources = self._convert(child, field, parents)
                for source in sources if isinstance(sources, list) else [sources]:
                    if not isinstance(source, dict):
                        raise self._invalid(key.start_mark.line + 1, "<< needs a mapping or a list of mappings", field)
                    merged |= {name: value for name, value in source.items() if name not in merged}
                continue
            name = self._convert(key, field, parents)
            if not isinstance(name, str):
                raise self._invalid(key.start_mark.line + 1, "a key must be a string; put it in quotes", field)
            path = f"{field}.{name[:80]}".removeprefix(".")
            if name in values:
                raise self._invalid(key.start_mark.line + 1, "duplicate key", path)
            values[name] = self._convert(child, path, parents)
        return merged | values

    def _invalid(self, line: int, message: str, field: str = "") -> InvalidDocuments:
        return InvalidDocuments(_error(self._file, line, field, message))


_SCHEMA = schema_of(ResourceDocument)
_CONSTRUCTOR = yaml.constructor.SafeConstructor()


def _scalar(node: yaml.Node, tag: str, *, is_json: bool) -> object:
    """Convert a scalar node. Raises ValueError if the node is anything else, or JSON cannot express its value."""
    text_tags = ("str", "timestamp", "value")
    other_tags = ("null", "bool", "int", "float")
    if not isinstance(node, yaml.ScalarNode) or tag not in (*text_tags, *other_tags):
        raise ValueError(f"unsupported tag {node.tag.replace(_TAG, '!!')[:80]!r}")
    if is_json and tag == "str" and not node.style:
        tag = "float"  # YAML 1.1 does not recognize numbers such as 1e-3.
    if tag in ("int", "float") and re.match(r"[-+]?0[0-9]|.*:", node.value):  # YAML 1.1 reads 010 as 8, and 1:30 as 90.
        raise ValueError("ambiguous number; remove the leading zero or the colon, or put the value in quotes")

    with suppress(ValueError, LookupError):
        if tag in text_tags:  # This joins the surrogate pairs of JSON escapes, and rejects unpaired ones.
            return node.value.encode("utf-16", "surrogatepass").decode("utf-16")
        if len(node.value) <= MAX_NUMBER_LENGTH:
            value = getattr(_CONSTRUCTOR, f"construct_yaml_{tag}")(node)
            if value is None or math.isfinite(value):
                return value

    if tag in text_tags:
        raise ValueError("expected valid Unicode")
    raise ValueError("expected a finite number" if tag in ("int", "float") else f"expected a {tag}")


class _Step(NamedTuple):
    """One part of a field's path, such as `.name` or `[0]`, with the line on which it starts and its value."""

    text: str
    line: int
    value: yaml.Node


def _steps_from(node: yaml.Node) -> Iterator[_Step]:
    if isinstance(node, yaml.MappingNode):
        for key, child in node.value:
            if isinstance(key, yaml.ScalarNode):
                yield _Step(f".{key.value}", key.start_mark.line, child)
    elif isinstance(node, yaml.SequenceNode):
        for position, child in enumerate(node.value):
            yield _Step(f"[{position}]", child.start_mark.line, child)


def _line_of(node: yaml.Node, field: str) -> int:
    """Return the line of the key or list item at `field`, or of the nearest enclosing one that exists."""
    line = node.start_mark.line
    rest = field if field.startswith("[") else f".{field}"
    while True:
        matching = [step for step in _steps_from(node) if f"{rest}.".startswith((f"{step.text}.", f"{step.text}["))]
        if not matching:
            return line + 1

        longest = max(matching, key=lambda step: len(step.text))  # A key may contain a dot.
        node = longest.value
        line = longest.line
        rest = rest.removeprefix(longest.text)


def _error(file: str, line: int, field: str, message: str) -> str:
    location = f"{file}:{line}: {field}" if field else f"{file}:{line}"
    return re.sub(r"[\x00-\x1f\x7f]", "?", f"{location}: {message}")
