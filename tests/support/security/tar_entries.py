"""Builders for the raw bytes of tar entries, including forms that tarfile does not write. Join them to get a layer."""

from __future__ import annotations

import json
import tarfile

END = bytes(1024)


def raw(name: str, kind: bytes = tarfile.REGTYPE, content: bytes = b"", target: str = "", **fields: bytes) -> bytes:
    """Return one header and its content. `size`, `magic`, `prefix`, `device` and `sparse` replace those fields."""
    values = {
        0: encode(name)[:100],
        100: b"0000644\0",
        124: fields.get("size", b"%011o\0" % len(content)),
        148: b" " * 8,
        156: kind,
        157: encode(target)[:100],
        257: fields.get("magic", b"ustar\x0000"),
        329: fields.get("device", b""),
        345: fields.get("prefix", b""),
        386: fields.get("sparse", b""),
    }
    header = bytearray(512)
    for offset, value in values.items():
        header[offset : offset + len(value)] = value
    header[148:156] = b"%06o\0 " % sum(header)
    return bytes(header) + padded(content)


def pax(*records: tuple[str, str], kind: bytes = tarfile.XHDTYPE) -> bytes:
    """Return an extended header for the next entry, or a global one."""
    content = b""
    for key, value in records:
        text = encode(f" {key}={value}\n")
        length = next(length for length in range(len(text), len(text) + 9) if len(str(length)) + len(text) == length)
        content += b"%d%s" % (length, text)
    return raw("header", kind, content)


def long_name(name: str, kind: bytes = tarfile.GNUTYPE_LONGNAME) -> bytes:
    """Return GNU's header for the name or the target of the next entry."""
    return raw("././@LongLink", kind, encode(name) + b"\0")


def sparse_file(name: str, parts: list[tuple[int, bytes]], size_bytes: int, version: str) -> bytes:
    """Return a file with these parts at these offsets, in the pax format "0.0", "0.1" or "1.0"."""
    content = b"".join(part for _, part in parts)
    numbers = [str(number) for offset, part in parts for number in (offset, len(part))]
    records = [("GNU.sparse.name", name), ("GNU.sparse.size", str(size_bytes))]
    if version == "1.0":
        records += [("GNU.sparse.major", "1"), ("GNU.sparse.minor", "0")]
        content = padded("\n".join([str(len(parts)), *numbers, ""]).encode()) + content
    else:
        records.append(("GNU.sparse.numblocks", str(len(parts))))
        keys = ["GNU.sparse.offset", "GNU.sparse.numbytes"] * len(parts)
        records += zip(keys, numbers, strict=True) if version == "0.0" else [("GNU.sparse.map", ",".join(numbers))]
    return pax(*records) + raw("sparse", content=content)


def package_json(name: str) -> bytes:
    """Return the package.json of `pkg:npm/<name>@1`."""
    return json.dumps({"name": name, "version": "1"}).encode()


def padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % 512)


def encode(name: str) -> bytes:
    return name.encode(errors="surrogateescape")
