"""Errors for a malformed proxy in the environment. They never quote it, since any part may be a password."""

import contextlib
from collections.abc import Iterator

from tokenmill.errors import ConfigError

__all__ = ["hiding_malformed_proxy", "proxy_error"]


def proxy_error(scheme: str) -> ConfigError:
    """Return the error for the proxy of a scheme, http or https; raise it ``from None``."""
    return ConfigError(
        "invalid address of a proxy",
        where=f"{scheme}_proxy",
        expected="http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT with a percent-encoded password",
        fix=f"export {scheme}_proxy=http://HOST:PORT, or unset it",
    )


@contextlib.contextmanager
def hiding_malformed_proxy(scheme: str) -> Iterator[None]:
    """Replace urllib's error for a malformed proxy, which quotes the whole URL, by ``proxy_error``."""
    try:
        yield
    except ValueError as error:
        if str(error).startswith("proxy URL"):
            raise proxy_error(scheme) from None
        raise
