"""Sessions of aiobotocore that use the proxy and the CAs of `node.network`.

By itself, aiobotocore reads the proxy variables with other rules, sends requests for the instance's credentials to the
proxy, and does not verify certificates behind a proxy. It has no public way to change that for the clients that its
credential providers create.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import aiohttp
from aiobotocore.httpsession import AIOHTTPSession
from aiobotocore.session import AioSession
from botocore.httpsession import ProxyConfiguration, get_cert_path
from botocore.loaders import JSONFileLoader, Loader, create_loader

from node import network
from node.outbound import use_proxy


class AwsSession(AioSession):  # type: ignore[misc]
    """The session for every client of an AWS service."""

    def __init__(self) -> None:
        super().__init__()
        self.lazy_register_component("data_loader", self._create_loader)

    def _create_loader(self) -> Loader:
        # The sessions cannot share the whole loader, because each one appends to its search paths.
        loader = create_loader(self.get_config_variable("data_path"))
        loader.file_loader = _CachingFileLoader()
        return loader

    async def _create_client(self, *arguments: Any, **options: Any) -> Any:
        client = await super()._create_client(*arguments, **options)
        config = client.meta.config
        client._endpoint.http_session = _HttpSession(
            verify=client._endpoint.http_session._verify,
            timeout=(config.connect_timeout, config.read_timeout),
            max_pool_connections=config.max_pool_connections,
        )
        return client

    def _create_credential_resolver(self) -> Any:
        resolver = super()._create_credential_resolver()
        instance_metadata = resolver.get_provider("iam-role")._role_fetcher
        instance_metadata._session._proxy_config = ProxyConfiguration()
        return resolver


class _CachingFileLoader(JSONFileLoader):  # type: ignore[misc]
    """Parses each of botocore's service models once per process.

    Every scheduled backup and every login to Amazon ECR creates a session. The models for S3 are about 15 MB of small
    objects, and most of that memory does not return to the operating system when they are freed.
    """

    load_file = staticmethod(cache(JSONFileLoader().load_file))


class _HttpSession(AIOHTTPSession):  # type: ignore[misc]
    def _get_ssl_context(self) -> Any:
        context = network.new_client_context()
        context.load_verify_locations(get_cert_path(self._verify))  # AWS_CA_BUNDLE, or the CAs that botocore brings.
        return context

    async def _get_session(self, proxy_url: None) -> aiohttp.ClientSession:
        session: aiohttp.ClientSession = await super()._get_session(proxy_url)
        session._middlewares = (use_proxy,)
        return session
