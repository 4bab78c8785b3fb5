"""Loads the certificate from ``--tls-cert`` and ``--tls-key``, and reloads it when either file changes.

The files are compared by content, which also detects a changed symlink target or a copy with a preserved timestamp. If
the new pair is unusable, for example between the two writes of a renewal, the previous pair stays in use.
"""

from __future__ import annotations

import datetime
import ssl
import stat
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from meshd.api.http.tls import ServerCertificate, TlsCall
from meshd.errors import LocalError, StateError
from meshd.eventlog import EventLog
from meshd.links.identity.certificates import secret_file
from meshd.node.https.formats import FormatError, ordered_chain, parse_certificates, parse_private_key
from meshd.ticks import tick
from meshd.vocabulary import MB

# The certificate files are checked for changes at this interval.
POLL_S: Final = 2.0
# A certificate or key file may be at most this large.
_MAX_BYTES: Final = MB
# The node starts to warn this long before its certificate expires.
_EXPIRY_NOTICE: Final = datetime.timedelta(days=14)

_Parsed = TypeVar("_Parsed")


@dataclass(frozen=True, slots=True)
class CertificatePair:
    """A certificate chain with its private key.

    ``hosts`` are its subject alternative names, including wildcards. ``end`` is when the certificate or its issuer
    expires.
    """

    served: ServerCertificate
    hosts: tuple[str, ...]
    begin: datetime.datetime
    end: datetime.datetime

    @classmethod
    def load(cls, chain: Path, key: Path) -> CertificatePair:
        """Load a certificate chain and its private key. Raises LocalError, which names the flag, the file and the cause."""
        found = _parse(parse_certificates, chain, "--tls-cert")
        secret, secret_pem = _parse(parse_private_key, key, "--tls-key")
        ordered = ordered_chain(found, secret)
        if not ordered:
            raise LocalError(f"--tls-key: {key} is not the key of the first certificate in {chain}, nor of any other")
        leaf = ordered[0]
        pem = b"".join(each.public_bytes(Encoding.PEM) for each in ordered)
        try:
            with secret_file(pem + secret_pem) as file:
                served = ServerCertificate.load(leaf.public_bytes(Encoding.DER), file, file)
        except ssl.SSLError as error:
            why = error.reason or "one is damaged"
            raise LocalError(f"--tls-cert, --tls-key: {chain} and {key} cannot be used: {why}") from None
        # Expiry further up the chain is ignored, because clients may have another path to a trusted root.
        end = min(each.not_valid_after_utc for each in ordered[:2] if each is leaf or each.subject == leaf.issuer)
        return cls(served, _hosts(leaf), leaf.not_valid_before_utc, end)


class CertificateFiles:
    """Reloads the certificate when its files change, and then calls ``on_change``. Raises LocalError."""

    def __init__(self, chain: Path, key: Path, log: EventLog, on_change: Callable[[], None]) -> None:
        self._chain = chain
        self._key = key
        self._log = log
        self._loaded = self._contents()
        self._pair = CertificatePair.load(chain, key)
        self._rejection = ""
        self._is_renewed_in_time = False
        self.warnings: list[str] = []
        self._on_change = on_change

    @property
    def hosts(self) -> tuple[str, ...]:
        """The names and addresses that the certificate is for."""
        return self._pair.hosts

    def choose(self, _call: TlsCall) -> ServerCertificate:
        """Return the loaded certificate, regardless of the requested host."""
        return self._pair.served

    async def run(self) -> None:
        """Poll the certificate files until cancelled."""
        while True:
            self.look(datetime.datetime.now(datetime.UTC))
            await tick(POLL_S)

    def look(self, now: datetime.datetime) -> None:
        """Load changed files and update ``warnings``. Each warning is logged once."""
        try:
            self._reload(now)
        except LocalError as error:
            problem = error.message
        else:
            problem = self._rejection
        warnings = [f"kept the certificate in use for now: {problem}"] if problem else []
        warnings += self._validity_warnings(now)
        for warning in warnings:
            if warning not in self.warnings:
                self._log.emit("tls", level="warning", text=warning)
        self.warnings = warnings

    def _reload(self, now: datetime.datetime) -> None:
        contents = self._contents()
        if contents == self._loaded:
            return
        former = self._pair
        try:
            self._pair = CertificatePair.load(self._chain, self._key)
        except StateError:
            raise  # The files are not at fault, so the next poll tries them again.
        except LocalError as error:
            self._rejection = error.message
        else:
            self._rejection = ""
            self._is_renewed_in_time = now < former.end < self._pair.end
            self._log.emit("tls", text=f"loaded {self._chain}, which is valid until {self._pair.end:%Y-%m-%d}")
            self._on_change()
        self._loaded = contents

    def _validity_warnings(self, now: datetime.datetime) -> list[str]:
        begin = self._pair.begin
        end = self._pair.end
        subject = f"--tls-cert: the certificate from {self._chain}"
        if now < begin:
            return [f"{subject} is not valid until {begin:%Y-%m-%d}: check this device's clock"]
        if now > end:
            return [f"{subject} expired on {end:%Y-%m-%d}, so clients refuse it: renew it, or set this clock"]
        # Once a renewal has worked, the notice period is at most a quarter of the certificate's lifetime. Otherwise a
        # certificate that lasts only days would cause a permanent warning.
        notice = min(_EXPIRY_NOTICE, (end - begin) / 4) if self._is_renewed_in_time else _EXPIRY_NOTICE
        return [f"{subject} expires on {end:%Y-%m-%d}: renew it"] if end - now < notice else []

    def _contents(self) -> tuple[bytes, bytes]:
        return _read(self._chain, "--tls-cert"), _read(self._key, "--tls-key")


def _hosts(leaf: x509.Certificate) -> tuple[str, ...]:
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    hosts = (*names.get_values_for_type(x509.DNSName), *names.get_values_for_type(x509.IPAddress))
    return tuple(str(host).lower() for host in hosts)


def _parse(parse: Callable[[bytes], _Parsed], path: Path, flag: str) -> _Parsed:
    try:
        return parse(_read(path, flag))
    except FormatError as error:
        raise LocalError(f"{flag}: {path} {error}") from None


def _read(path: Path, flag: str) -> bytes:
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):  # Reading from a pipe would block the node.
            raise LocalError(f"{flag}: {path} is not a file")
        if status.st_size > _MAX_BYTES:
            raise LocalError(f"{flag}: {path} is too large for a certificate or a key")
        return path.read_bytes()
    except OSError as error:
        raise LocalError(f"{flag}: {path} cannot be read: {error.strerror or error}") from None
