"""The room's certificate authority (CA) for HTTPS, and the certificates that it signs.

The CA key is derived from the mesh key. Every member therefore has it, no API key reveals it, and rotating the mesh key
creates a new CA whose key a stolen device lacks. It is separate from the CA for peer links, because browsers do not
support Ed25519.

Name constraints limit the CA to *private* hosts, which no public CA certifies, and to the room's own public hosts.
Adding a public host changes the CA certificate, but not its key or name. A phone that trusts an earlier CA certificate
therefore still accepts every host that the earlier certificate permitted.

A *host* is an IP address or a DNS name in the form that `spelled` returns.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from meshd.links.identity.certificates import NOT_VALID_AFTER, NOT_VALID_BEFORE, key_usage
from meshd.links.identity.mesh_key import MeshKey

# Server certificates are valid for this many days, which Apple devices accept even for publicly trusted certificates.
LEAF_DAYS: Final = 397
_PRIVATE_NAMES: Final = ("local", "localhost")
_PRIVATE_NETWORKS: Final = tuple(
    ipaddress.ip_network(network)
    for network in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7"),
        *("127.0.0.0/8", "::1/128", "169.254.0.0/16", "fe80::/10"),
        "100.64.0.0/10",  # Tailscale uses this range.
    )
)
_DNS_NAME: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_SERVERS_ONLY: Final = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])


def spelled(hosts: Iterable[str]) -> tuple[str, ...]:
    """Return the hosts in canonical form, sorted. Hosts that are not valid in a certificate are omitted."""
    found = set()
    for host in hosts:
        plain = host.lower().partition("%")[0].removesuffix(".")
        if (address := _address(plain)) is None:
            if _DNS_NAME.fullmatch(plain):
                found.add(plain)
        elif not address.is_unspecified:
            found.add(str(address))
    return tuple(sorted(found))


def is_private(host: str) -> bool:
    """Return whether the host is a private name or address, which the CA's name constraints always permit."""
    if (address := _address(host)) is None:
        return host.rpartition(".")[2] in _PRIVATE_NAMES
    return any(address in network for network in _PRIVATE_NETWORKS)


def authority_pem(mesh_key: MeshKey, hosts: Iterable[str] = ()) -> bytes:
    """Return the room's CA certificate, which permits `hosts` and all private hosts. It is identical on all members."""
    key = _authority_key(mesh_key)
    name = _authority_name(mesh_key)
    public = [host for host in spelled(hosts) if not is_private(host)]
    # Firefox rejects different certificates that have the same issuer and serial number.
    serial = int.from_bytes(hashlib.sha256(" ".join(public).encode()).digest()[:16])
    builder = (
        x509.CertificateBuilder(name, name, key.public_key(), serial, NOT_VALID_BEFORE, NOT_VALID_AFTER)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(certificates=True), critical=True)
        .add_extension(_SERVERS_ONLY, critical=False)
        .add_extension(_constraints(public), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _sign_repeatably(builder, key)


def public_hosts(authority: bytes) -> list[str]:
    """Return the public hosts that the CA certificate's name constraints permit."""
    constraints = x509.load_pem_x509_certificate(authority).extensions.get_extension_for_class(x509.NameConstraints)
    permitted = (str(subtree.value).partition("/")[0] for subtree in constraints.value.permitted_subtrees or ())
    return [host for host in permitted if not is_private(host)]


def limited_by_names_only(authority: bytes) -> bytes:
    """Return the CA certificate without its IP address constraints, for programs that reject such constraints.

    No mesh key is needed, because programs do not check the signature of an explicitly trusted certificate. Raises
    ValueError.
    """
    real = x509.load_pem_x509_certificate(authority)
    builder = x509.CertificateBuilder(
        real.issuer, real.subject, real.public_key(), 1, NOT_VALID_BEFORE, NOT_VALID_AFTER
    )
    for extension in real.extensions:
        value = extension.value
        if isinstance(value, x509.NameConstraints):
            names = [subtree for subtree in value.permitted_subtrees or () if isinstance(subtree, x509.DNSName)]
            value = x509.NameConstraints(names, value.excluded_subtrees)
        builder = builder.add_extension(value, extension.critical)
    return _sign_repeatably(builder, ec.derive_private_key(1, ec.SECP256R1()))


def fingerprint(authority: bytes) -> str:
    """Return a certificate's SHA-256 fingerprint in the format that phones display."""
    return x509.load_pem_x509_certificate(authority).fingerprint(SHA256()).hex(" ").upper()


def leaf_with_key(mesh_key: MeshKey, hosts: Iterable[str], begin: datetime.datetime) -> bytes:
    """Return a server certificate for these hosts, followed by its new private key, in PEM format."""
    issuer = _authority_key(mesh_key)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "meshd node")])
    names = [x509.IPAddress(address) if (address := _address(host)) else x509.DNSName(host) for host in hosts]
    end = begin + datetime.timedelta(days=LEAF_DAYS)
    builder = (
        x509.CertificateBuilder(
            _authority_name(mesh_key), subject, key.public_key(), x509.random_serial_number(), begin, end
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(certificates=False), critical=True)
        .add_extension(_SERVERS_ONLY, critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()), critical=False)
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return builder.sign(issuer, SHA256()).public_bytes(Encoding.PEM) + secret


def _sign_repeatably(builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey) -> bytes:
    try:
        return builder.sign(key, SHA256(), ecdsa_deterministic=True).public_bytes(Encoding.PEM)
    except UnsupportedAlgorithm:
        # Deterministic signing needs OpenSSL 3.2. Without it, the certificate is still valid, but its fingerprint
        # changes each time.
        return builder.sign(key, SHA256()).public_bytes(Encoding.PEM)


def _constraints(public: list[str]) -> x509.NameConstraints:
    """Return name constraints that permit all private hosts and the hosts in `public`.

    Permitting a name also permits its subdomains, and a host name such as `dev` is a public suffix. A name's subdomains
    are therefore excluded, unless one of them is itself in `public`.
    """
    names = [host for host in public if _address(host) is None]
    networks = [ipaddress.ip_network(host) for host in public if host not in names]
    permitted = [*map(x509.DNSName, (*_PRIVATE_NAMES, *names)), *map(x509.IPAddress, (*_PRIVATE_NETWORKS, *networks))]
    excluded = [x509.DNSName(f".{name}") for name in names if not any(other.endswith(f".{name}") for other in names)]
    return x509.NameConstraints(permitted, excluded or None)


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with suppress(ValueError):
        return ipaddress.ip_address(host)
    return None


def _authority_key(mesh_key: MeshKey) -> ec.EllipticCurvePrivateKey:
    # Dropping one bit of the 256-bit seed keeps the private key below the order of the P-256 curve, as it must be.
    return ec.derive_private_key((int.from_bytes(mesh_key.https_seed()) >> 1) + 1, ec.SECP256R1())


def _authority_name(mesh_key: MeshKey) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"meshd room {mesh_key.mesh_id()}")])
