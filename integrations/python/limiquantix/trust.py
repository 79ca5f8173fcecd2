"""Verifies a cluster by the fingerprint of its CA. The Ansible collection shares this file."""

from __future__ import annotations

import hashlib
import re
import socket
import ssl
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlsplit

# A host answers this protocol with the cluster's certificate, even if it has a custom certificate.
PINNED_ALPN = "lqx-pinned"


class FingerprintError(ValueError):
    """A fingerprint is malformed, or is not the cluster's."""


class _PinnedContext(ssl.SSLContext):
    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        # HTTP libraries replace the list before each connection.
        super().set_alpn_protocols([*alpn_protocols, PINNED_ALPN])


def split_address(address: str) -> tuple[str, int]:
    """Returns the host and port of `host`, `host:port`, an IPv6 address or an HTTPS URL."""
    address = address.strip()
    if "/" not in address and "[" not in address and address.count(":") > 1:
        return address, 443
    url = urlsplit(address if "://" in address else f"https://{address}")
    if url.scheme != "https" or not url.hostname:
        raise ValueError(f"{address!r} is not a host name, an address or an HTTPS URL")
    return url.hostname, url.port or 443


def fetch_fingerprint(address: str, timeout: float = 10) -> str:
    """Returns the fingerprint that a server presents. Compare it with the host's console."""
    return hashlib.sha256(_fetch_chain(address, timeout)[-1]).hexdigest()


def pinned_context(address: str, fingerprint: str, timeout: float = 10) -> ssl.SSLContext:
    """Returns a TLS context that trusts only the certificate with this fingerprint."""
    expected = re.sub(r"[\s:]", "", fingerprint).lower()
    if not re.fullmatch(r"[0-9a-f]{64}", expected):
        raise FingerprintError("a fingerprint must have 64 hexadecimal digits")
    chain = {hashlib.sha256(der).hexdigest(): der for der in _fetch_chain(address, timeout)}
    if expected not in chain:
        raise FingerprintError(f"{address} has the fingerprint {list(chain)[-1]}, not {expected}")
    # Anyone can send the CA's certificate. Each later handshake proves that the CA signed the host.
    context = _context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=chain[expected])
    return context


def _context() -> ssl.SSLContext:
    context = _PinnedContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The fingerprint is the identity, so the cluster can be reached under any name.
    context.check_hostname = False
    context.set_alpn_protocols(["http/1.1"])
    return context


def _fetch_chain(address: str, timeout: float) -> list[bytes]:
    host, port = split_address(address)
    context = _context()
    context.verify_mode = ssl.CERT_NONE
    with socket.create_connection((host, port), timeout) as plain:
        tls: Any = context.wrap_socket(plain, server_hostname=host)
        with tls:
            if hasattr(tls, "get_unverified_chain"):
                return list(tls.get_unverified_chain())
            # Python 3.10 to 3.12 have the method only on the inner object.
            chain = tls._sslobj.get_unverified_chain()
            return [ssl.PEM_cert_to_DER_cert(it.public_bytes()) for it in chain]
