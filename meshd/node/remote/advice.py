"""The messages that say why the mesh port is not forwarded, and what the owner can do."""

from __future__ import annotations

import sys
from typing import Final

from meshd.errors import Conflict
from meshd.node.remote.router import NOT_AUTHORIZED, RouterError, is_overlay
from meshd.vocabulary import Endpoint

_BY_VPN: Final = "run Tailscale on all devices, and use `meshd invite --vpn`"


class NotForwarded(Conflict):
    """The router does not forward the mesh port. The message is ``cause`` followed by the remedy."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"{cause}: {remedy}")
        self.cause = cause


class NoRouter(NotForwarded):
    """No router responded to UPnP discovery."""

    def __init__(self, target: Endpoint) -> None:
        super().__init__("no router answers by UPnP", f"switch that on in its settings, or {by_hand(target)}")


class LibraryMissing(NotForwarded):
    """The UPnP library is not installed, or cannot be imported."""

    def __init__(self, reason: str, target: Endpoint) -> None:
        super().__init__(
            f"the port is not forwarded, because the UPnP library is missing ({reason})",
            f"run `{sys.executable} -m pip install async-upnp-client`, or {by_hand(target)}",
        )


class Paused(NotForwarded):
    """The device is not on the network for which remote access was switched on."""

    def __init__(self) -> None:
        super().__init__(
            "paused, because this is not the network or router for which it was switched on",
            "it resumes there by itself. To open the port here instead, run `meshd remote on`",
        )


def by_hand(target: Endpoint, further_step: str = "") -> str:
    """Return the steps for a manual port forward to ``target``."""
    forward = f"in the router, forward port {target.port} for TCP and UDP to {target}"
    return f"{forward}{further_step}, then run `meshd remote on --address PUBLIC-ADDRESS`"


def refused(error: RouterError, target: Endpoint) -> NotForwarded:
    """Explain a failed call to the router."""
    if error.code is None:
        return NotForwarded(f"the router gives no valid response ({error})", f"restart it, or {by_hand(target)}")
    if error.code == NOT_AUTHORIZED:
        permit = f"allow that for {target.host} in its settings (FRITZ!Box: permit independent port sharing)"
        cause = f"the router does not let this device open ports ({error})"
        return NotForwarded(cause, f"{permit}, or {by_hand(target)}")
    return NotForwarded(f"the router refuses the port ({error})", by_hand(target))


def not_public(wan_host: str, target: Endpoint) -> NotForwarded:
    """Return the error for a router whose WAN address is not public. Some routers report no address in that case."""
    if wan_host.startswith(("100.", "192.0.0.")) or is_overlay(wan_host):
        cause = f"the router is behind the provider's NAT (CGNAT, at {wan_host})"
        return NotForwarded(cause, f"ask for a public IPv4 address, or {_BY_VPN}")
    state = f"behind another one (double NAT, at {wan_host})" if wan_host else "offline, or in a double NAT or CGNAT"
    steps = by_hand(target, f"; in the outer router, forward it to {wan_host or 'the inner one'}")
    return NotForwarded(f"the router is {state}", f"{steps}. If the outer one is not yours, {_BY_VPN}")
