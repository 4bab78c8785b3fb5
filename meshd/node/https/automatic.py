"""The certificates for ``--tls auto``, which the node signs with the room's CA when a client connects.

Each certificate is issued on demand for the requested host, so address changes, key rotation and renewal need no timer
or file. A client rejects the whole certificate if one host violates its CA's name constraints, so private and public
hosts never share a certificate. Certificates for DNS names contain no IP addresses, because some clients cannot check
IP constraints.
"""

from __future__ import annotations

import datetime
import logging
import ssl
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from meshd.api.http.tls import ServerCertificate, TlsCall
from meshd.config import Config
from meshd.directory import Directory
from meshd.gossip.addresses import advertised, interfaces, is_literal
from meshd.links.identity import https_authority
from meshd.links.identity.certificates import secret_file
from meshd.links.identity.https_authority import is_private, spelled
from meshd.links.identity.mesh_key import MeshKey
from meshd.vocabulary import Endpoint

# Certificates are renewed at this interval, and backdated by the same amount to tolerate clock skew.
RENEWAL_S: Final = 30 * 86400
_MAX_CACHED_CERTIFICATES: Final = 32
# This code already existed on this date, so an earlier system time must be wrong.
_EARLIEST_PLAUSIBLE_DATE: Final = datetime.datetime(2026, 12, 1, tzinfo=datetime.UTC)
# The node warns if its clock is behind by more than this. If the clock were another `RENEWAL_S` behind, clients could
# see the certificates that it issues as expired.
_MAX_CLOCK_LAG_S: Final = https_authority.LEAF_DAYS * 86400 - 3 * RENEWAL_S

_log = logging.getLogger(__name__)


class RoomCertificates:
    """Issues this node's certificates and the CA certificate. ``names`` are the node's host names.

    ``room_host`` returns the room's ``.local`` name, or "".
    """

    def __init__(
        self,
        config: Config,
        names: Collection[str],
        mesh_key: Callable[[], MeshKey],
        directory: Callable[[], Directory],
        room_host: Callable[[], str] = lambda: "",
    ) -> None:
        self._room_host = room_host
        self._given = spelled(config.given_hosts)
        self._names = spelled(names)
        self._mesh_key = mesh_key
        self._directory = directory
        self._unpermitted = {name for name in self._names if not self.covers(name)}
        self._known_past_s = _EARLIEST_PLAUSIBLE_DATE.timestamp()
        for file in (Path(__file__), config.mesh_key_path):
            with suppress(OSError):  # A node has no mesh key before its first invite.
                self._known_past_s = max(self._known_past_s, file.stat().st_mtime)

    @property
    def warnings(self) -> list[str]:
        """A warning if this device's clock is so far behind that its certificates expire."""
        now = time.time()
        if self._known_past_s - now < _MAX_CLOCK_LAG_S:
            return []
        today = time.strftime("%Y-%m-%d", time.gmtime(now))
        warning = (
            f"this device's clock says {today}, long before the date of meshd's own files, so clients may refuse"
            " its HTTPS certificates as expired: set the clock"
        )
        return [warning]

    def covers(self, host: str) -> bool:
        """Return whether the cluster's CA can certify ``host``, which is one of this node's names or addresses."""
        permitted = {"localhost", *self._given, *filter(is_private, self._names), self._room_host()}
        return is_literal(host) or not permitted.isdisjoint(spelled([host]))

    def choose(self, call: TlsCall) -> ServerCertificate:
        """Return the certificate for the host that the client requested. Raises StateError."""
        if (name := call.name.lower()) in self._unpermitted:
            self._unpermitted.remove(name)
            _log.warning(
                "the room's CA does not cover https://%s: use this node's IP address or .local name,"
                " or add the name to --host-names and install the CA again",
                name,
            )
        return _signed(self._mesh_key(), self._hosts(call), int(time.time()) // RENEWAL_S)

    def _hosts(self, call: TlsCall) -> tuple[str, ...]:
        own = spelled((call.local, "localhost", "127.0.0.1", "::1", *self._names, *self._given))
        private = tuple(filter(is_private, own))
        if called := tuple(name for name in spelled([call.name]) if name in (*own, self._room_host())):
            return called
        if not is_private(call.local):
            return (call.local,)
        # A public client reaches this private address through NAT, so the certificate must cover the router's address.
        routers = tuple(host for host in own if is_literal(host) and host not in private)
        return routers if routers and not is_private(call.client) else private

    def authority(self, bound: Endpoint) -> bytes:
        """Return the CA certificate as PEM. It covers this node's addresses at ``bound`` and the peers that use HTTPS."""
        hosts = list(self._given)
        with suppress(OSError):  # The gossip service already logs errors from listing interfaces.
            hosts += [address.host for address in advertised(bound, None, interfaces())]
        for member in self._directory().peers:
            advert = member.advert
            if advert.https and advert.http and (http := advert.http.reached_at(advert.addresses)):
                hosts.append(http.host)
        return _authority(self._mesh_key(), spelled(hosts))


_authority = lru_cache(maxsize=1)(https_authority.authority_pem)


@lru_cache(maxsize=_MAX_CACHED_CERTIFICATES)
def _signed(mesh_key: MeshKey, hosts: tuple[str, ...], period: int) -> ServerCertificate:
    begin = datetime.datetime.fromtimestamp(max(period - 1, 0) * RENEWAL_S, datetime.UTC)
    pem = https_authority.leaf_with_key(mesh_key, hosts, begin)
    der = ssl.PEM_cert_to_DER_cert("".join(pem.decode().partition(ssl.PEM_FOOTER)[:2]))
    with secret_file(pem) as file:
        return ServerCertificate.load(der, file, file)
