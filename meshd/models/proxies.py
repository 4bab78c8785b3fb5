"""The proxy and certificate variables of the environment, as the hub's HTTP client reads them.

That client prepares every proxy as it is built, so one that it does not understand would end even a download that bypasses it.
Messages name variables and never their values, which may hold a password. Errors: LocalError.
"""

from __future__ import annotations

import os
import ssl
from typing import Final
from urllib.parse import urlsplit
from urllib.request import proxy_bypass

from meshd.errors import LocalError

_UNDERSTOOD: Final = ("http", "https", "socks5", "socks5h")
_CERTIFICATES: Final = ("SSL_CERT_FILE", "SSL_CERT_DIR")
_UNREADABLE: Final = (FileNotFoundError, IsADirectoryError, PermissionError, ssl.SSLError)


def settle_proxies(endpoint: str) -> None:
    """Rewrite or remove the proxy variables that the client would stumble over. Raises if ``endpoint`` needs such a proxy."""
    used = _proxy_for(endpoint)
    for name in _variables("http", "https", "all"):
        scheme, found, rest = os.environ[name].partition("://")
        if scheme.lower() == "socks":  # as GNOME writes it
            os.environ[name] = f"socks5h://{rest}"
        elif found and scheme.lower() not in _UNDERSTOOD:
            if name == used:
                raise LocalError(
                    f"{name} names a proxy of the kind {scheme[:20]}: meshd can use http, https and socks5"
                )
            del os.environ[name]


def suspects(endpoint: str, error: BaseException) -> str:
    """What to check when ``endpoint`` cannot be reached."""
    named = [name for name in _CERTIFICATES if os.environ.get(name)]
    if named and (isinstance(error, _UNREADABLE) or "CERTIFICATE" in str(error).upper()):
        return f"check the certificates that {named[0]} names"
    if proxy := _proxy_for(endpoint):
        return f"check the proxy that {proxy} names, or add {urlsplit(endpoint).hostname} to no_proxy"
    return "is this device online? HF_ENDPOINT names a mirror"


def _proxy_for(endpoint: str) -> str | None:
    """The variable whose proxy is used for ``endpoint``."""
    address = urlsplit(endpoint)
    names = _variables(address.scheme, "all")
    return names[0] if names and not proxy_bypass(address.netloc) else None


def _variables(*schemes: str) -> list[str]:
    """Those that are set, the one that counts first."""
    names = (name for scheme in schemes for name in (f"{scheme}_proxy", f"{scheme.upper()}_PROXY"))
    return [name for name in names if os.environ.get(name)]
