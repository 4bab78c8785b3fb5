"""The HTTPS service, which connects a node's certificate source to the server, the routes and invites."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Final

from meshd.api.admin.trust import TrustRoutes
from meshd.api.http.guards import Access, Guards
from meshd.api.http.tls import TlsAcceptor
from meshd.config import Config
from meshd.directory import Directory
from meshd.errors import LocalError, NotFound
from meshd.eventlog import EventLog
from meshd.links.identity.https_authority import fingerprint
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.node.https.automatic import RoomCertificates
from meshd.node.https.files import CertificateFiles, CertificatePair
from meshd.node.https.names import covers, own_host
from meshd.vocabulary import AUTHORITY_PATH, Endpoint

_CA_INSTALL_STEPS: Final = (
    "First, a phone must trust the room's certificate authority (CA), once. Scan this code, or open the "
    "address below, and install the file.\niPhone: Settings > Profile Downloaded, then General > About > "
    'Certificate Trust Settings.\nAndroid: search the settings for "CA certificate".\nKeep it only if its '
    "details show this fingerprint."
)


def check(config: Config) -> None:
    """Raise LocalError if a node with these settings could not serve HTTPS."""
    if config.tls_cert and config.tls_key:
        CertificatePair.load(config.tls_cert, config.tls_key)
    elif config.http and not config.http.is_loopback and not config.mesh_key_path.exists():
        raise LocalError("--tls auto makes its certificates from the mesh key: make one with `meshd key new`")


class HttpsService:
    """Provides HTTPS at the address ``http``, and implements `GuestHttps`.

    ``on_names`` is called when a certificate reload may have changed the host names. With ``--tls auto``, ``acceptor``
    is None until the node has a mesh key. The first invite creates that key and restarts the node.
    """

    def __init__(
        self,
        config: Config,
        log: EventLog,
        http: Endpoint,
        *,
        names: Collection[str],
        ring: Callable[[], KeyRing | None],
        access: Callable[[], Access],
        directory: Callable[[], Directory],
        on_names: Callable[[], None],
        room_host: Callable[[], str] = lambda: "",
    ) -> None:
        check(config)
        self._log = log
        self._ring = ring
        self._names = names
        self._given = (*config.host_names, *config.given_hosts)
        keys = ring()
        self._mesh_id = keys.mesh_id() if keys else ""
        self._source: CertificateFiles | RoomCertificates
        if config.tls_cert and config.tls_key:
            self._source = CertificateFiles(config.tls_cert, config.tls_key, log, on_names)
        else:
            self._source = RoomCertificates(config, names, self._mesh_key, directory, room_host)
        self.acceptor = TlsAcceptor(self._source.choose) if config.speaks_https(keyed=bool(keys)) else None
        self.routes = TrustRoutes(partial(self._authority, http), access).routes

    async def run(self) -> None:
        """Watch the certificate's files, if it has any, until cancelled."""
        if isinstance(self._source, CertificateFiles):
            await self._source.run()
        elif self.acceptor is None:
            self._log.emit("tls", level="warning", text="HTTPS begins once `meshd invite` has made a mesh key")

    def rekey(self) -> None:
        """Log a warning if the active mesh key has changed, because that also changes the room's CA."""
        former = self._mesh_id
        self._mesh_id = ring.mesh_id() if (ring := self._ring()) else ""
        if isinstance(self._source, RoomCertificates) and former != self._mesh_id:
            remedy = f'on phones, replace "meshd room {former}" by what `meshd key show --ca` prints'
            self._log.emit("tls", level="warning", text=f"the room has a new certificate authority: {remedy}")

    def with_own_names(self, guards: Guards) -> Guards:
        """Return guards that also accept the host names in the certificate file."""
        hosts = self._source.hosts if isinstance(self._source, CertificateFiles) else ()
        return replace(guards, names=guards.names.union(host for host in hosts if "*" not in host))

    def certified(self, *addresses: Endpoint) -> Endpoint:
        """Return an address of this node for which its TLS certificate is valid.

        This is the first of ``addresses`` that the certificate covers, or else the node's host name in the certificate.
        If there is neither, the first address is returned, and `name_warning` explains the problem.
        """
        first = addresses[0]
        hosts = [address.host for address in addresses]
        if isinstance(self._source, CertificateFiles):
            hosts += filter(None, [own_host(self._source.hosts, self._given, self._names)])
        if first.is_loopback:
            hosts.append("localhost")
        return Endpoint(next(filter(self.covers, hosts), first.host), first.port)

    def covers(self, host: str) -> bool:
        """Return whether this node's certificate is valid for ``host``."""
        source = self._source
        return covers(source.hosts, host) if isinstance(source, CertificateFiles) else source.covers(host)

    def url(self, *addresses: Endpoint) -> str:
        """Return this node's HTTPS URL, with a host that its certificate covers if there is one."""
        return self.certified(*addresses).url(https=True)

    def name_warning(self, http: Endpoint) -> str:
        """Return a warning if the certificate covers no known name or address of this node, or else an empty string."""
        if self.covers(self.certified(http).host):
            return ""
        return (
            f"Browsers refuse https://{http}, and no name in the certificate is known to be this node's:"
            " give its name with --host-names."
        )

    def warnings(self, http: Endpoint) -> list[str]:
        """Return warnings about problems that make clients reject this node's certificate, now or soon."""
        return [*self._source.warnings, *filter(None, [self.name_warning(http)])]

    def trust(self, http: Endpoint, bound: Endpoint) -> dict[str, str] | None:
        """Return the steps, link and fingerprint for installing the room's CA, or None for a user-supplied certificate.

        ``bound`` is the address on which the node will listen when the invite is used.
        """
        if isinstance(self._source, CertificateFiles):
            return None
        return {
            "steps": _CA_INSTALL_STEPS,
            "link": f"http://{http}{AUTHORITY_PATH}",
            "sha256": fingerprint(self._authority(bound)),
        }

    def _authority(self, bound: Endpoint) -> bytes:
        if isinstance(self._source, CertificateFiles):
            raise NotFound("this node's certificate is from --tls-cert, and not from the room's certificate authority")
        return self._source.authority(bound)

    def _mesh_key(self) -> MeshKey:
        if (ring := self._ring()) is None:
            raise NotFound("this room has no certificate authority until it has a mesh key, which `meshd invite` makes")
        return ring.first
