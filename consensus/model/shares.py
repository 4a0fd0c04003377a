"""The names of shares. Every shared queue and pool is divided between shares (docs/reference/fair-shares.md).

`node.access.Caller.share` selects the share of a request. An account that counts as itself has the share that is named
like the account, such as `user:alice`.
"""

from __future__ import annotations

ADMINISTRATORS_SHARE = "administrators"


def project_share(project: str) -> str:
    """Return the share of a project's writers, robots and CI identities."""
    return f"project:{project}"


def account_group(account: str) -> str:
    """Return a name that all robots, or all CI identities, of one project have in common. Other accounts are alone."""
    return account.partition("/")[0] if account.startswith(("robot:", "workload:")) else account


def address_share(client: str) -> str:
    """Return the share of the anonymous requests from an IP address or an IPv6 network."""
    return f"address:{client}"


def access_share(share: str) -> str:
    """Return the separate share in which a share changes accounts and roles, so that its revocations never wait."""
    return f"{share} (access)" if is_limited(share) else share


def is_access_share(share: str) -> bool:
    """Return whether a share is the result of `access_share`, or the share of its retries."""
    return " (access)" in share


def is_limited(share: str) -> bool:
    """Return whether a share's proposals wait for their turn. Those of administrators and controllers do not."""
    return share not in ("", ADMINISTRATORS_SHARE) and not share.startswith("system:")
