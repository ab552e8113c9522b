"""A guard for requests of urllib, whose error for a malformed proxy quotes its password.

Deprecated: use ``tokenmill.storage.web_client.WebClient``.
"""

import contextlib
from collections.abc import Iterator

from tokenmill.storage.network.proxies import proxy_error


@contextlib.contextmanager
def hiding_malformed_proxy(scheme: str) -> Iterator[None]:
    """Replace urllib's error for a malformed proxy, which quotes the whole URL, by ``proxy_error``."""
    try:
        yield
    except ValueError as error:
        if str(error).startswith("proxy URL"):
            raise proxy_error(scheme) from None
        raise
