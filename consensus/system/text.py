"""The one reader of the text that users supply: files, secrets and PEM blocks.

All of it is UTF-8, with or without the byte order mark that Windows editors write.
"""

from __future__ import annotations

import errno
import re
import unicodedata
from pathlib import Path

BYTE_ORDER_MARK = "\ufeff"

# The variables of shells, Kubernetes, Windows, CI systems and template engines. A bare `$NAME` must be in upper case,
# because a password may well start with a dollar sign.
_VARIABLE = r"\$\{.+\}|\$\(.+\)|\{\{.+\}\}|\$[A-Z_][A-Z0-9_]+|%[A-Z_][A-Z0-9_]+%|\$env:\w+|\{ ?from_(?:env|file):.+\}"
_PLACEHOLDER = re.compile(f"(?i:bearer |basic |token )?(?:{_VARIABLE})")
_LOOKALIKE = re.compile("[\u00a0\u200b\u202f\u2018\u2019\u201c\u201d]")  # Of a space or a quotation mark.


def decode(content: bytes, origin: Path | str) -> str:
    """Decode the content of the file or stream that the user knows as `origin`.

    Raises:
        OSError: the content is not UTF-8. Callers report that like any other file that they cannot read.
    """
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise OSError(errno.EILSEQ, f"line {line} is not UTF-8 text: save it as UTF-8", str(origin)) from None


def read(path: Path | str) -> str:
    """Return the text of a file. Raises OSError."""
    return decode(Path(path).read_bytes(), path)


def syntax_hint(text: str) -> str:
    """Return a clause to add to a syntax error if the text has a character from a web page or a word processor."""
    match = _LOOKALIKE.search(text)
    if match is None:
        return ""
    line = text.count("\n", 0, match.start()) + 1
    return f"; line {line} has a {unicodedata.name(match[0]).lower()}, so type that character again"


def without_line_ending(text: str) -> str:
    """Remove the final line ending, which an editor or `echo` adds to a secret. Any other white space stays."""
    return text.removesuffix("\n").removesuffix("\r")


def read_secret(path: Path | str) -> str:
    """Return the secret in a file, without its final line ending. Raises OSError."""
    return without_line_ending(read(path))


def read_first_line(path: Path | str) -> str:
    """Return the first line of a file, without its ending. Raises OSError."""
    first_line, _, _ = read(path).partition("\n")
    return without_line_ending(first_line)


def clean_secret(secret: str) -> str:
    """Treat a secret that was copied from a file, into a variable or a document, as `read_secret` treats the file."""
    return without_line_ending(secret.removeprefix(BYTE_ORDER_MARK))


def is_placeholder(secret: str) -> bool:
    """Return whether a secret is only a variable that nothing has substituted, such as `${NAME}`."""
    return _PLACEHOLDER.fullmatch(secret.strip()) is not None


def ascii_pem(text: str) -> str:
    """Drop what is not ASCII from PEM text, because `ssl` refuses it. It can only be outside the blocks (RFC 7468)."""
    return text.encode("ascii", "ignore").decode("ascii")


def read_pem(path: Path | str) -> str:
    """Return the text of a PEM file as ASCII. Raises OSError, also if the file has no PEM block."""
    pem = ascii_pem(read(path))
    if "-----BEGIN " not in pem:
        raise OSError(errno.EINVAL, "expected the PEM format, with a line that starts with -----BEGIN", str(path))
    return pem
