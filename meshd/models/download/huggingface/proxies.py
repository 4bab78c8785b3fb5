"""Adapts the proxy and certificate environment variables for the Hub's HTTP client.

The client sets up every proxy when it is created, so an unsupported proxy would break even a download that bypasses it.
Errors are raised as LocalError. They name variables but never their values, which may contain a password.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from urllib.request import proxy_bypass

from meshd.errors import LocalError

_SUPPORTED_SCHEMES: Final = ("http", "https", "socks5", "socks5h")
_PIP_CERT_VARIABLES: Final = ("PIP_CERT", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
_CERT_VARIABLES: Final = ("SSL_CERT_FILE", "SSL_CERT_DIR", *_PIP_CERT_VARIABLES)
# These errors suggest that a configured certificate file cannot be loaded.
_UNREADABLE: Final = (FileNotFoundError, IsADirectoryError, PermissionError, ssl.SSLError)


def configure_proxies(endpoint: str) -> None:
    """Rewrite or remove proxy variables that the HTTP client does not support.

    Raises LocalError if ``endpoint`` needs such a proxy. The client is also given the certificates configured for pip,
    whose variables it does not read itself.
    """
    used = _proxy_for(endpoint)
    for name in _variables("http", "https", "all"):
        scheme, found, rest = os.environ[name].partition("://")
        if scheme.lower() == "socks":  # GNOME uses this scheme for SOCKS proxies.
            os.environ[name] = f"socks5h://{rest}"
        elif found and scheme.lower() not in _SUPPORTED_SCHEMES:
            if name == used:
                raise LocalError(
                    f"{name} names a proxy of the kind {scheme[:20]}: meshd can use http, https and socks5"
                )
            del os.environ[name]
    if any(map(os.environ.get, _PIP_CERT_VARIABLES)):
        # Errors are ignored here, because the next HTTP request fails in the same way and reports the cause.
        with suppress(OSError, ValueError, ImportError):
            _use_named_certificates()


@cache
def _use_named_certificates() -> None:
    import huggingface_hub  # noqa: PLC0415 - too large for the daemon

    usual = huggingface_hub.get_session()
    settings = {"event_hooks": usual.event_hooks, "follow_redirects": True, "timeout": usual.timeout}
    huggingface_hub.set_client_factory(lambda: type(usual)(verify=_named_certificates(), **settings))


def _named_certificates() -> ssl.SSLContext:
    """Return a TLS context that trusts the default CAs and those in environment variables such as ``PIP_CERT``."""
    import certifi  # noqa: PLC0415 - certifi is installed with huggingface_hub

    context = ssl.create_default_context()
    places = {os.environ[name]: name for name in reversed(_CERT_VARIABLES) if os.environ.get(name)}
    context.load_verify_locations(certifi.where())
    for place, name in places.items():
        path = Path(place).expanduser()
        try:
            if path.is_dir() or name == "SSL_CERT_DIR":
                context.load_verify_locations(capath=path)
            else:
                context.load_verify_locations(path)
        except OSError as error:
            raise LocalError(f"the certificates that {name} names cannot be read: {error.strerror}") from None
    return context


def connection_hint(endpoint: str, error: BaseException) -> str:
    """Return a troubleshooting hint for an ``endpoint`` that cannot be reached."""
    named = [name for name in _CERT_VARIABLES if os.environ.get(name)]
    if named and (isinstance(error, _UNREADABLE) or "CERTIFICATE" in str(error).upper()):
        return f"check the certificates that {named[0]} names"
    if "CERTIFICATE" in str(error).upper():
        return "check this device's date, and name the certificate of a proxy in PIP_CERT"
    if proxy := _proxy_for(endpoint):
        return f"check the proxy that {proxy} names, or add {urlsplit(endpoint).hostname} to no_proxy"
    return "is this device online? HF_ENDPOINT names a mirror"


def _proxy_for(endpoint: str) -> str | None:
    """Return the name of the proxy variable that applies to ``endpoint``, if any."""
    address = urlsplit(endpoint)
    names = _variables(address.scheme, "all")
    return names[0] if names and not proxy_bypass(address.netloc) else None


def _variables(*schemes: str) -> list[str]:
    """Return the proxy variables that are set, in order of precedence."""
    names = (name for scheme in schemes for name in (f"{scheme}_proxy", f"{scheme.upper()}_PROXY"))
    return [name for name in names if os.environ.get(name)]
