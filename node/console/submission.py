"""A submitted form: the user's values, and the hidden fields with which the console finds the form again."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import parse_qsl

import msgspec

from node.console.client import Refusal
from node.http import request as http

MAX_FORM_BYTES = 1024 * 1024
MAX_PUBLIC_FORM_BYTES = 16 * 1024  # The limit for a browser without a login.
MAX_FORM_FIELDS = 1000  # An admission policy with the most signers has about 750.
FORM_TIMEOUT_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class Submission:
    """The fields of a POST request. Those that the browser did not send are empty.

    Attributes:
        values: The fields that the page's handler reads.
        page: The path and the query of the page on which the user filled in the form.
        form_id: Tells the form apart from the others on that page.
        render_id: A random value, which differs each time that a page is rendered.
        username: With `password`, a login that the console has asked for in order to continue with this form.
    """

    values: Mapping[str, str]
    csrf: str
    page: str
    form_id: str
    render_id: str
    username: str
    password: str

    def fingerprint(self, path: str) -> bytes:
        """Return 32 bytes that are the same only if the same form is sent to `path` again, with the same values."""
        content = msgspec.json.encode((self.csrf, self.render_id, path, self.values))
        return hashlib.sha256(content).digest()


async def read_submission(record: http.Request, max_bytes: int) -> Submission:
    """Read the body of a request. Raise Refusal if it is too large, too slow or malformed."""
    body = bytearray()
    try:
        async with asyncio.timeout(FORM_TIMEOUT_SECONDS):
            async for chunk in record.chunks():
                body += chunk
                if len(body) > max_bytes:
                    raise Refusal(413, f"the form exceeds the limit of {max_bytes} bytes")
        fields = parse_qsl(body.decode(), keep_blank_values=True, errors="strict", max_num_fields=MAX_FORM_FIELDS)
    except TimeoutError as error:
        raise Refusal(408, f"the form did not arrive within {FORM_TIMEOUT_SECONDS:g} s") from error
    except ValueError as error:
        raise Refusal(400, f"expected at most {MAX_FORM_FIELDS} form fields in percent-encoded UTF-8") from error

    values = {name: value.replace("\r\n", "\n") for name, value in fields}
    return Submission(
        values,
        csrf=values.pop("csrf", ""),
        page=values.pop("console:page", ""),
        form_id=values.pop("console:form", ""),
        render_id=values.pop("console:render", ""),
        username=values.pop("console:username", "").strip(),
        password=values.pop("console:password", ""),
    )
