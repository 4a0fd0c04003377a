"""The templates, their filters and the static files. Templates escape every value, and mark none as safe.

The files are read at start-up, so that an upgrade of the installed package cannot change a running node's pages.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from markupsafe import Markup

from consensus.system import clock
from consensus.version import RELEASE
from node.auth.kinds import BUILT_IN_ROLES
from node.console import forms, wording
from node.console.fields import fields_of
from node.telemetry.logs import timestamp
from node.units import format_count, format_size

if TYPE_CHECKING:
    import jinja2

STATIC_FILES = {file.name: file.read_bytes() for file in sorted(Path(__file__).with_name("static").iterdir())}
STATIC_VERSION = hashlib.sha256(b"".join(STATIC_FILES.values())).hexdigest()[:12]

MAX_BACKTICKS = 200

_CODE = Markup("<code>{}</code>")
_MODEL_CLIENTS = (  # By the start of the artifact type. ORAS would write no file for these formats.
    ("application/vnd.kitops.", "kit"),
    ("application/vnd.cncf.model.", "modctl"),
    ("application/vnd.docker.ai.", "docker model"),
    ("application/vnd.docker.", "ollama"),
)
_PLAIN_HTTP_OPTIONS = dict.fromkeys(("helm", "oras", "kit", "modctl"), "--plain-http ") | {"ollama": "--insecure "}
_TIME_UNITS = (("year", 365 * 86_400), ("month", 30 * 86_400), ("day", 86_400), ("hour", 3600), ("minute", 60))


def image_path(repository: str, reference: str) -> str:
    """Return the path below /ui of the page of a tag or digest."""
    return f"/images/{repository}{'@' if ':' in reference else ':'}{reference}"


def short_digest(digest: str) -> str:
    """Return the algorithm and the first twelve hex digits of a digest."""
    return digest[:19]


def relative_time(time: str) -> str:
    """Format an RFC 3339 time as, for example, "3 hours ago" or "in 2 days"."""
    seconds = clock.cluster_ms() / 1000 - datetime.fromisoformat(time).timestamp()
    for unit, length in _TIME_UNITS:
        if abs(seconds) >= length:
            amount = format_count(round(abs(seconds) / length), unit)
            return f"{amount} ago" if seconds > 0 else f"in {amount}"
    return "just now" if seconds > -5 else "within a minute"


def with_code(text: str) -> Markup:
    """Return a text as HTML, in which the parts between backticks are code."""
    pieces = text.split("`", MAX_BACKTICKS)
    return Markup().join(_CODE.format(piece) if index % 2 else piece for index, piece in enumerate(pieces))


def pull_command(image: Any, registry_url: str, repository: str, reference: str) -> str:
    """Return the command that pulls an `ImageSummary` by a tag or digest, with the client that suits its kind."""
    scheme, _, host = registry_url.partition("://")
    name = f"{host}/{repository}"
    is_digest = ":" in reference
    if image.kind == "chart":
        option = _PLAIN_HTTP_OPTIONS["helm"] if scheme == "http" else ""
        return f"helm pull {option}oci://{name}{'@' if is_digest else ' --version '}{reference.replace('_', '+')}"
    client = "docker" if image.kind == "image" else "oras"
    if image.kind == "model":
        client = next((tool for prefix, tool in _MODEL_CLIENTS if image.artifact_type.startswith(prefix)), client)
    option = _PLAIN_HTTP_OPTIONS.get(client, "") if scheme == "http" else ""
    return f"{client} pull {option}{name}{'@' if is_digest else ':'}{reference}"


def load_templates(directories: Iterable[Path], kind_titles: Mapping[str, str]) -> jinja2.Environment:
    """Read the templates in the directories. Each is named after its file, without the suffix.

    `kind_titles` maps the name of each resource kind to its title, or to "" if the title follows from the name.

    Raises:
        ValueError: two templates have the same name.
    """
    import jinja2  # The client imports this module, but does not have that package.

    sources: dict[str, str] = {}
    for directory in directories:
        for file in directory.glob("*.html"):
            if file.stem in sources:
                raise ValueError(f"the template {file} has the same name as another one")
            sources[file.stem] = file.read_text("utf-8")

    environment = jinja2.Environment(
        loader=jinja2.DictLoader(sources),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters |= {
        "size": format_size,
        "duration": wording.duration,
        "short": short_digest,
        "plural": format_count,
        "relative": relative_time,
        "timestamp": timestamp,
        "uncapitalize": wording.uncapitalize,
        "kind_title": partial(wording.kind_title, kind_titles),
        "plain": partial(wording.plain, kind_titles),
        "prose": lambda text: with_code(wording.plain(kind_titles, text)),
        "sentence": lambda text: with_code(wording.sentence(kind_titles, text)),
    }
    environment.tests["within"] = lambda field, key: field == key or field.startswith((f"{key}.", f"{key}["))
    environment.tests["past"] = lambda time: 1000 * datetime.fromisoformat(time).timestamp() <= clock.cluster_ms()
    environment.globals |= {
        "built_in_roles": BUILT_IN_ROLES,
        "fields_of": fields_of,
        "forms": forms,
        "image_path": image_path,
        "pull_command": pull_command,
        "release": RELEASE,
        "static_version": STATIC_VERSION,
    }
    return environment
