"""Parses certificates and private keys from PEM, DER, PKCS #7 and PKCS #12, and puts a chain in order.

OpenSSL silently skips a PEM block that is not at the start of a line, so all input is parsed and re-encoded here first.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
    pkcs7,
    pkcs12,
)

_PEM_MARKER: Final = re.compile(rb"--\s*(?:BEGIN|END)")
_PEM_BLOCK: Final = re.compile(rb"--\s*BEGIN ([A-Z0-9 ]+)-+([^-]*)-+\s*END \1--")
_PEM_ENCRYPTED: Final = re.compile(rb"Proc-Type: *4,ENCRYPTED\s+DEK-Info: *\S+")
# A PKCS #12 file starts with an ASN.1 SEQUENCE whose first item is the version number 3.
_PKCS12: Final = re.compile(rb"\x30(\x80|\x82..|\x83...)\x02\x01\x03", re.DOTALL)
# This pattern matches an ASN.1 SEQUENCE with a one- or two-byte length. Text files never start like this.
_DER_SEQUENCE: Final = re.compile(rb"\x30(?:\x81(.)|\x82(..))", re.DOTALL)
_RSA_PSS_OID: Final = bytes.fromhex("06092a864886f70d01010a")
_PARSE_ERRORS: Final = (
    ValueError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
_NEEDS_PASSWORD: Final = "needs a password; `openssl pkey -in FILE -out NEW` removes it"  # noqa: S105 - This is no secret.


class FormatError(Exception):
    """A file cannot be parsed. The message completes a sentence that starts with the file's name."""


def parse_certificates(data: bytes) -> list[x509.Certificate]:
    """Return all certificates of a file, of which there is at least one. Raises FormatError."""
    with suppress(*_PARSE_ERRORS):
        if _PKCS12.match(data):
            found = _parse_pkcs12(data)[1]
        else:
            found = [each for der in _der_objects(data, b"CERTIFICATE", b"PKCS7") for each in _parse_der(der)]
        # The cryptography package parses these fields lazily, so they are read here to detect corruption early.
        if [(each.subject, each.issuer, each.extensions, each.public_key()) for each in found]:
            return found
    raise FormatError("holds no certificate in PEM, or a damaged one; DER, .p7b and .pfx are accepted too")


def parse_private_key(data: bytes) -> tuple[PrivateKeyTypes, bytes]:
    """Return the first private key of a file, and that key as clean PEM. Raises FormatError."""
    text = _without_encoding(data)
    if _PEM_ENCRYPTED.search(text):
        raise FormatError(_NEEDS_PASSWORD)
    if _PKCS12.match(data) and (key := _parse_pkcs12(data)[0]):
        return key, _as_pem(key)
    is_pem = b"PRIVATE KEY" in text
    try:
        der = next(_der_objects(data, b"PRIVATE KEY"), b"") if is_pem else data
        # RSA validation is skipped, because the key is trusted and primality tests would block a slow node for seconds.
        key = load_der_private_key(der, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise FormatError(_NEEDS_PASSWORD) from None
    except _PARSE_ERRORS:
        raise FormatError("is damaged and cannot be used" if is_pem else "holds no private key") from None
    # The cryptography package would re-encode an RSA-PSS key as plain RSA, which would not match its certificate.
    if _RSA_PSS_OID in der:
        return key, b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n" % base64.encodebytes(der)
    return key, _as_pem(key)


def ordered_chain(certificates: Sequence[x509.Certificate], key: PrivateKeyTypes) -> list[x509.Certificate]:
    """Build the certificate chain for ``key``, or return an empty list if no certificate matches the key.

    The chain starts with the matching certificate that expires last, followed by its issuers.
    """
    latest_first = sorted(certificates, key=lambda each: each.not_valid_after_utc, reverse=True)
    leaves = [each for each in latest_first if each.public_key() == key.public_key()]
    others = [each for each in dict.fromkeys(latest_first) if each not in leaves]
    if not leaves:
        return []
    chain = leaves[:1]
    while issuer := next((each for each in others if each.subject == chain[-1].issuer), None):
        chain.append(issuer)
        others.remove(issuer)
    return chain + others  # The remaining certificates are kept, because some clients need cross-signed ones.


def _as_pem(key: PrivateKeyTypes) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _parse_pkcs12(data: bytes) -> tuple[PrivateKeyTypes | None, list[x509.Certificate]]:
    try:
        key, leaf, others = pkcs12.load_key_and_certificates(data, None)
    except _PARSE_ERRORS:
        raise FormatError(
            "needs a password, or is damaged; `openssl pkcs12 -in FILE -nodes -out NEW.pem` converts it"
        ) from None
    return key, [leaf, *others] if leaf else others


def _parse_der(der: bytes) -> list[x509.Certificate]:
    try:
        # A TRUSTED CERTIFICATE block has OpenSSL's trust settings after the certificate.
        return [x509.load_der_x509_certificate(der[: _sequence_length(der)])]
    except ValueError:
        return pkcs7.load_der_pkcs7_certificates(der)


def _der_objects(data: bytes, *labels: bytes) -> Iterator[bytes]:
    """Yield the DER objects at the start of a file, then its PEM blocks with these labels. Raises ValueError."""
    while length := _sequence_length(data):
        yield data[:length]
        data = data[length:]
    text = _PEM_ENCRYPTED.sub(b"", _without_encoding(data))
    rest = _PEM_BLOCK.sub(b"", text)
    if _PEM_MARKER.search(rest) or b"\x30\x82" in rest:
        raise ValueError("a PEM block is incomplete, or DER follows it")
    for label, body in _PEM_BLOCK.findall(text):
        if label.endswith(labels):
            yield base64.b64decode(body)


def _sequence_length(data: bytes) -> int:
    """Return the size in bytes of the DER sequence at the start of ``data``; 0 if there is none."""
    header = _DER_SEQUENCE.match(data)
    return header.end() + int.from_bytes(header[1] or header[2]) if header else 0


def _without_encoding(data: bytes) -> bytes:
    """Normalise PEM data by removing UTF-16 zero bytes and converting JSON-escaped line breaks to real ones."""
    return re.sub(rb"\\[rn]", b"\n", data.replace(b"\0", b""))
