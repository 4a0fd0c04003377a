"""The one reader of the text that users supply: files, secrets and PEM blocks.

All of it is UTF-8, with or without the byte order mark that Windows editors write.
"""

from __future__ import annotations

import errno
import re
from pathlib import Path

# The variables of shells, Kubernetes, Windows, CI systems and template engines. A bare `$NAME` must be in upper case,
# because a password may well start with a dollar sign.
_PLACEHOLDER = re.compile(r"\$\{.+\}|\$\(.+\)|\{\{.+\}\}|\$[A-Z_][A-Z0-9_]+|%[A-Z_][A-Z0-9_]+%|\$env:\w+")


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


def without_line_ending(text: str) -> str:
    """Remove the final line ending, which an editor or `echo` adds to a secret. Any other white space stays."""
    return text.removesuffix("\n").removesuffix("\r")


def read_secret(path: Path | str) -> str:
    """Return the secret in a file, without its final line ending. Raises OSError."""
    return without_line_ending(read(path))


def is_placeholder(secret: str) -> bool:
    """Return whether a secret is only a variable that nothing has substituted, such as `${NAME}`."""
    return _PLACEHOLDER.fullmatch(secret.strip()) is not None


def ascii_pem(text: str) -> str:
    """Drop what is not ASCII from PEM text, because `ssl` refuses it. It can only be outside the blocks (RFC 7468)."""
    return text.encode("ascii", "ignore").decode("ascii")


def read_pem(path: Path | str) -> str:
    """Return the text of a PEM file as ASCII. Raises OSError."""
    return ascii_pem(read(path))
