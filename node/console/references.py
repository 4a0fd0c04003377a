"""Separates the registry's host from an image reference that a user has pasted."""

from __future__ import annotations

from node.console.view import View


def split_host(view: View, text: str) -> tuple[str, str]:
    """Return the host, which is "" if it is absent or the console's own, and the rest of the reference.

    Another first segment is a host only with a scheme or a port, because the name of a repository can have dots.
    """
    scheme, _, reference = text.strip().rpartition("://")
    first_segment, has_slash, rest = reference.partition("/")
    if not has_slash:
        return "", reference

    own_hosts = {_canonical(view.host), _canonical(view.origin.partition("://")[2])}
    if _canonical(first_segment) in own_hosts:
        return "", rest
    return (first_segment, rest) if scheme or ":" in first_segment else ("", reference)


def _canonical(host: str) -> str:
    name, separator, port = host.lower().removesuffix(":443").partition(":")
    return ("127.0.0.1" if name == "localhost" else name) + separator + port
