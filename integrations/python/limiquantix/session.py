"""Creates clients from a token or a password."""

import os
import ssl
from importlib import metadata
from typing import Any
from urllib.parse import quote

import httpx

from .client import AuthenticatedClient
from .errors import Refused
from .retries import Retries
from .trust import pinned_context, split_address

# Longer than the 60 seconds for which a request can wait for a task.
TIMEOUT = httpx.Timeout(75, connect=10)


class _Client(AuthenticatedClient):
    def __repr__(self) -> str:
        # The generated method prints the token.
        return f"<limiquantix client for {self._base_url}>"


def connect(
    address: str | None = None,
    token: str | None = None,
    *,
    fingerprint: str | None = None,
    ca_file: str | None = None,
    project: str | None = None,
) -> AuthenticatedClient:
    """Returns a client that uses an API token.

    The arguments default to `LQX_ADDRESS`, `LQX_TOKEN`, `LQX_FINGERPRINT` and `LQX_PROJECT`.
    Without a fingerprint, the host's certificate must match its name and be signed by a CA in
    `ca_file` or in the system's store.
    """
    url, context = _endpoint(address, fingerprint, ca_file)
    return _client(url, context, _setting(token, "LQX_TOKEN"), project)


def sign_in(
    address: str | None,
    user: str,
    password: str,
    *,
    code: str | None = None,
    provider: str | None = None,
    fingerprint: str | None = None,
    ca_file: str | None = None,
    project: str | None = None,
) -> AuthenticatedClient:
    """Returns a client with a new session. `code` is a second factor, `provider` a directory."""
    url, context = _endpoint(address, fingerprint, ca_file)
    fields = {"name": user, "password": password, "code": code, "provider": provider}
    body = {name: value for name, value in fields.items() if value is not None}
    reply = httpx.post(
        f"{url}/api/v1/sessions",
        json=body,
        headers=_headers(None),
        auth=Retries(),
        verify=context,
        timeout=TIMEOUT,
    )
    return _client(url, context, _checked(reply).json()["secret"], project)


def sign_out(client: AuthenticatedClient) -> None:
    """Ends the session of a client from `sign_in`."""
    _checked(client.get_httpx_client().delete("/api/v1/sessions/current"))


def _endpoint(
    address: str | None, fingerprint: str | None, ca_file: str | None
) -> tuple[str, ssl.SSLContext]:
    address = _setting(address, "LQX_ADDRESS")
    host, port = split_address(address)
    url = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    if fingerprint is None and ca_file is None:
        fingerprint = os.environ.get("LQX_FINGERPRINT") or None
    if fingerprint is None:
        return url, ssl.create_default_context(cafile=ca_file)
    return url, pinned_context(address, fingerprint)


def _client(url: str, context: ssl.SSLContext, token: str, project: str | None) -> _Client:
    project = project or os.environ.get("LQX_PROJECT")
    settings: dict[str, Any] = {
        "base_url": url,
        "verify_ssl": context,
        "timeout": TIMEOUT,
        "headers": _headers(project),
        "httpx_args": {"auth": Retries()},
    }
    return _Client(token=token, raise_on_unexpected_status=True, **settings)


def _headers(project: str | None) -> dict[str, str]:
    try:
        version = metadata.version("limiquantix")
    except metadata.PackageNotFoundError:
        version = "source"
    headers = {"User-Agent": f"limiquantix-python/{version}"}
    if project:
        headers["lqx-project"] = quote(project, safe="")
    return headers


def _setting(value: str | None, variable: str) -> str:
    value = (os.environ.get(variable, "") if value is None else value).strip()
    if not value:
        raise ValueError(f"pass the {variable.removeprefix('LQX_').lower()}, or set {variable}")
    return value


def _checked(reply: httpx.Response) -> httpx.Response:
    if not reply.is_success:
        raise Refused(reply.status_code, reply.content)
    return reply
