"""A robot's key as a Kubernetes Secret for `imagePullSecrets`.

Source: https://kubernetes.io/docs/concepts/configuration/secret/#docker-config-secrets
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Iterable

_TEMPLATE = """\
apiVersion: v1
kind: Secret
metadata:
  name: {name}
type: kubernetes.io/dockerconfigjson
data:
  .dockerconfigjson: {encoded_config}
"""


def secret_name(robot: str) -> str:
    """Return the name of a robot's Secret, such as `meridian-team-deploy` for `team/deploy`."""
    return "-".join(["meridian", *re.findall("[a-z0-9]+", robot.lower())])


def pull_secret(robot: str, username: str, secret: str, hosts: Iterable[str]) -> str:
    """Return the Secret as YAML. The kubelet uses it only for the images whose names start with one of the hosts."""
    login = {"auth": b64encode(f"{username}:{secret}".encode()).decode()}
    config = json.dumps({"auths": dict.fromkeys(hosts, login)})
    return _TEMPLATE.format(name=secret_name(robot), encoded_config=b64encode(config.encode()).decode())
