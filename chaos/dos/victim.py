"""The project that must keep working while a hostile project attacks the cluster."""

from __future__ import annotations

import base64
import json
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from time import monotonic, sleep

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from chaos.dos.accounts import AccountClient, api, apply, resource
from chaos.harness import oci
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor_of, digest_of

PROJECT = "victim"
REPOSITORY = f"{PROJECT}/app"
SIGNED_REPOSITORY = f"{PROJECT}/signed"
PAUSE_SECONDS = 0.05
WAIT_SECONDS = 60.0  # For a webhook's event, and for the verification of a signature.
MAX_EVENT_BYTES = 256 * 1024

_CONFIG = b'{"architecture":"amd64","os":"linux"}'
_SIMPLE_SIGNING = "application/vnd.dev.cosign.simplesigning.v1+json"

Latencies = dict[str, list[float]]  # The seconds that each request took, by its type.


class WebhookReceiver(ThreadingHTTPServer):
    """A server that refuses large events, as most receivers do. `events` has the bodies that it accepted, by path."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _WebhookHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.events = defaultdict[str, list[bytes]](list)

    @contextmanager
    def serving(self) -> Iterator[WebhookReceiver]:
        """Serve in a thread for the duration of the block, and then close the server."""
        with self:
            threading.Thread(target=self.serve_forever, daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()


class _WebhookHandler(BaseHTTPRequestHandler):
    server: WebhookReceiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        is_accepted = len(body) <= MAX_EVENT_BYTES
        if is_accepted:
            self.server.events[self.path].append(body)
        self.send_response(204 if is_accepted else 413)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class VictimProject:
    """The project's maintainer and robot. No request is retried, and `errors` has those that failed in `work`.

    The other methods raise UnexpectedStatus or TimeoutError if the registry does not do what they check.
    """

    def __init__(self, maintainer: AccountClient, receiver: WebhookReceiver) -> None:
        self.maintainer = maintainer
        self.errors: list[str] = []
        self._receiver = receiver
        self._robot = maintainer.create_robot(PROJECT, "ci")
        self._numbers = count()
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._earlier_release = ""

    @property
    def public_key(self) -> str:
        """The key that verifies the project's signatures, in PEM format."""
        return self._key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()

    def prepare(self) -> None:
        """Create a webhook and an admission policy, and push two releases under one tag."""
        webhook = {"url": f"{self._receiver.url}/own", "tags": ["notify"]}
        policy = {"repositories": [SIGNED_REPOSITORY], "require_signature": {"public_keys": [self.public_key]}}
        self.maintainer.call(
            apply(resource("Webhook", "own", webhook, PROJECT), resource("AdmissionPolicy", "signed", policy, PROJECT))
        )
        self._earlier_release = self._push_image(REPOSITORY, "release")
        self._push_image(REPOSITORY, "release")

    def work(self, seconds: float) -> Latencies:
        """Push, pull and list through each node in turn, and return the latencies."""
        latencies: Latencies = defaultdict(list)
        deadline = monotonic() + seconds
        while not latencies or monotonic() < deadline:
            number = next(self._numbers)
            layer = b"layer %d" % number
            steps = (
                ("pushes", oci.post_blob(REPOSITORY, layer)),
                ("pushes", oci.put_manifest(REPOSITORY, "latest", _image(layer))),
                ("pulls", oci.get_manifest(REPOSITORY, "latest")),
                ("pulls", oci.get_blob(REPOSITORY, digest_of(layer))),
                ("management requests", api("GET", f"/repositories/{REPOSITORY}/tags")),
            )
            for name, request in steps:
                started_at = monotonic()
                try:
                    self._robot.call(request, number)
                except (OSError, HTTPException) as error:
                    self.errors.append(f"{request}: {error}")
                latencies[name].append(monotonic() - started_at)
            sleep(PAUSE_SECONDS)
        return latencies

    def check_webhooks(self) -> None:
        """Push an image, and wait until the project's own webhook and the shared one have reported it."""
        digest = self._push_image(REPOSITORY, "notify").encode()
        events = self._receiver.events
        _wait_until(lambda: all(digest in b"".join(events[path]) for path in ("/own", "/shared")))

    def check_signed_image(self) -> None:
        """Push and sign an image, and wait until the admission policy lets it be pulled."""
        digest = self._push_image(SIGNED_REPOSITORY, "v1")
        image = {"docker-manifest-digest": digest}
        identity = {"docker-reference": SIGNED_REPOSITORY}
        critical = {"identity": identity, "image": image, "type": "cosign container image signature"}
        payload = json.dumps({"critical": critical, "optional": None}).encode()
        signature = base64.b64encode(self._key.sign(payload, ec.ECDSA(hashes.SHA256()))).decode()

        annotations = {"dev.cosignproject.cosign/signature": signature}
        layer = {**descriptor_of(payload, _SIMPLE_SIGNING), "annotations": annotations}
        manifest = build_manifest(descriptor_of(_CONFIG, CONFIG), [layer])
        self._robot.call(oci.post_blob(SIGNED_REPOSITORY, payload))
        self._robot.call(oci.put_manifest(SIGNED_REPOSITORY, f"{digest.replace(':', '-')}.sig", manifest))
        _wait_until(lambda: self._robot.send(oci.get_manifest(SIGNED_REPOSITORY, "v1"))[0] == 200)

    def check_rollback(self) -> None:
        """Roll back the tag that was moved before the attack."""
        self.maintainer.call(api("POST", "/rollbacks", repositories=REPOSITORY, tags="release"))
        digest = digest_of(self._robot.call(oci.get_manifest(REPOSITORY, "release")))
        if digest != self._earlier_release:
            raise oci.UnexpectedStatus(f"the tag points to {digest}, and not to {self._earlier_release}")

    def _push_image(self, repository: str, tag: str) -> str:
        layer = b"layer %d" % next(self._numbers)
        for blob in (_CONFIG, layer):
            self._robot.call(oci.post_blob(repository, blob))
        self._robot.call(oci.put_manifest(repository, tag, _image(layer)))
        return digest_of(_image(layer))


def _image(layer: bytes) -> bytes:
    return build_manifest(descriptor_of(_CONFIG, CONFIG), [descriptor_of(layer, LAYER)])


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = monotonic() + WAIT_SECONDS
    while not condition():
        if monotonic() > deadline:
            raise TimeoutError(f"it did not happen within {WAIT_SECONDS:g} s")
        sleep(0.2)
