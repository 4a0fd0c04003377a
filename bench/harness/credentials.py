"""The certificates and bearer tokens of the servers that use TLS and authentication."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import httpx
from joserfc import jwt
from joserfc.jwk import RSAKey

from chaos.harness.access import binding
from chaos.harness.client import NO_TLS
from consensus.system import clock
from node.config.schema import Config, NodeConfig
from node.runtime.launch import API_SOCKET
from node.supervisor.handles import runtime_directory

REPOSITORY = "bench/image"
SHORT_LIST_REPOSITORY = "bench/short-list"
LONG_LIST_REPOSITORY = "bench/long-list"
PUSHED_REPOSITORIES = tuple(f"bench/pushed-{number}" for number in range(8))
BINDINGS = 1000
TOKEN_SECONDS = 86400
HTPASSWD_ACCOUNT = ("bench", "bench")
# The bcrypt hash has the lowest cost, because zot and distribution may compute it for every request.
HTPASSWD = "bench:$2b$04$J6Plw.CCxLFirWcuPZO9xu4LEGG1qVDfME8vlpajrTKoVwcm5tDpS\n"
_ROBOT = "bench"
# The tokens can pull from these and push to them.
_REPOSITORIES = (REPOSITORY, SHORT_LIST_REPOSITORY, LONG_LIST_REPOSITORY, *PUSHED_REPOSITORIES)


class Access(NamedTuple):
    """A bearer token or "", and the user name and password that get further tokens if the server issues them."""

    token: str = ""
    account: tuple[str, str] | None = None


def write_keys(directory: Path) -> str:
    """Write tls.crt, tls.key and jwks.json, and return a token that the key in jwks.json has signed.

    The token stands for one from the external token server that zot and distribution need. They verify its signature in
    every request, so it uses the cheapest form that they accept: RS256, with a key id and no certificate chain.
    """
    options = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench -out tls.crt -keyout tls.key"
    subprocess.run(["openssl", "req", *options.split()], cwd=directory, check=True, capture_output=True)
    key = RSAKey.generate_key(2048, {"kid": "bench"})
    now = clock.wall_ms() // 1000
    (directory / "jwks.json").write_text(json.dumps({"keys": [key.as_dict(private=False)]}))
    access = [{"type": "repository", "name": name, "actions": ["pull", "push"]} for name in _REPOSITORIES]
    claims = {"iss": "bench", "aud": "bench", "sub": _ROBOT, "nbf": now, "exp": now + TOKEN_SECONDS, "access": access}
    return jwt.encode({"alg": "RS256", "kid": "bench"}, claims, key)


def log_in_to_meridian(data_dir: Path, address: str) -> Access:
    """Create a robot and `BINDINGS` role bindings, and return its key and a token that the node has issued to it.

    Raises:
        httpx.HTTPError: the node refused a request.
    """
    api_socket = runtime_directory(Config(node=NodeConfig(data_dir=str(data_dir)))) / API_SOCKET
    transport = httpx.HTTPTransport(uds=str(api_socket), verify=NO_TLS)
    with httpx.Client(transport=transport, base_url="http://localhost/api/v1", timeout=60, trust_env=False) as api:
        resources = [{"kind": "Robot", "name": _ROBOT, "spec": {}}, *map(_binding, range(BINDINGS))]
        for first in range(0, len(resources), 100):
            _json(api.post("/apply", json={"resources": resources[first : first + 100]}))
        key = _json(api.post(f"/robots/{_ROBOT}/keys", json={}))["secret"]

    account = (f"robot+{_ROBOT}", key)
    query = "&".join(f"scope=repository:{name}:pull,push" for name in _REPOSITORIES)
    response = httpx.get(f"https://{address}/token?{query}", auth=account, verify=False, timeout=60, trust_env=False)
    return Access(_json(response)["token"], account)


def _json(response: httpx.Response) -> Any:
    if not response.is_success:
        raise httpx.HTTPError(f"{response.url.path} returned status {response.status_code}: {response.text[:500]}")
    return response.json()


def _binding(number: int) -> dict[str, object]:
    """Return a binding. One in ten names the robot, and half of those deny. Only the last one covers `REPOSITORY`."""
    subject = f"robot:{_ROBOT}" if number % 10 == 9 else f"group:team-{number}"
    glob = "bench/**" if number == BINDINGS - 1 else f"team-{number}/**"
    return binding(f"binding-{number}", subject, "writer", glob, effect="deny" if number % 20 == 9 else "allow")
