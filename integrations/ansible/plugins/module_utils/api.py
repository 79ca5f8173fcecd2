"""A client for the limiquantix API that needs only Python's standard library."""

from __future__ import annotations

import http.client
import json
import random
import ssl
import time
import uuid
from typing import Any
from urllib.parse import quote

from .trust import pinned_context, split_address

Json = dict[str, Any]

# A new leader is elected, and the cluster's address has moved, well within this time.
RETRY_SECONDS = 30
TRANSIENT = ("timeout", "unavailable")
# All forks of a play share one user's rate limit, so a request can lose many turns.
RATE_LIMIT_SECONDS = 600
# By an error's reason. The cluster's own hints name the options of `lqx`.
HINTS = {
    "risk_not_accepted": "if this is meant, set `accept_risk: true`",
    "shutdown_ignored": "shut it down from inside the guest, or accept the loss of unwritten data "
    "with `force` of the module `vm_power`",
}


class ApiError(Exception):
    """A refused request, a failed task or an unreachable cluster."""

    def __init__(self, code: str, message: str, hint: str = "", retry_after: int = 0) -> None:
        super().__init__(f"{message} ({hint})" if hint else message)
        self.code = code
        self.retry_after = retry_after


def hint_of(error: Json) -> str:
    return str(HINTS.get(error.get("reason", ""), error.get("hint", "")))


def path(*parts: str) -> str:
    """Joins the segments of a path, so that a name cannot select another endpoint."""
    return "".join("/" + quote(part, safe="") for part in parts)


class Api:
    def __init__(
        self,
        address: str,
        token: str,
        fingerprint: str,
        project: str | None = None,
        timeout: int = 3600,
    ) -> None:
        try:
            host, port = split_address(address)
            context = pinned_context(address, fingerprint)
        except ValueError as error:
            raise ApiError("invalid", str(error)) from None
        except OSError as error:
            raise ApiError("unavailable", f"could not connect to {address}: {error}") from None
        token = token.strip()
        if not (token.isascii() and token.isprintable()):
            raise ApiError("invalid", "the token contains invalid characters")
        self._connection = http.client.HTTPSConnection(host, port, timeout=75, context=context)
        self._headers = {"Authorization": f"Bearer {token}"}
        if project:
            self._headers["lqx-project"] = quote(project, safe="")
        self.project = project
        self.timeout = timeout

    def accept_risk(self) -> None:
        """Lets all later requests end a protection."""
        self._headers["lqx-accept-risk"] = "1"

    def get(self, *parts: str) -> Json:
        return self.request("GET", path(*parts))

    def find(self, *parts: str) -> Json | None:
        """Returns `None` if the object is absent, and fails if the selected project is."""
        try:
            return self.get(*parts)
        except ApiError as error:
            if error.code != "not_found":
                raise
        if self.project:
            # An unknown project has the same code, but also fails a list.
            self.request("GET", "/vms?limit=1")
        return None

    def wait(self, task: str | None) -> None:
        deadline = time.monotonic() + self.timeout
        while task is not None:
            seconds = max(1, min(30, int(deadline - time.monotonic())))
            state = self.request("GET", f"{path('tasks', task)}?wait={seconds}")
            phase = state["phase"]
            if phase == "succeeded":
                return
            if isinstance(phase, dict) and "failed" in phase:
                error = phase["failed"]["error"]
                raise ApiError(error["code"], error["message"], hint_of(error))
            if state.get("ended_at"):
                raise ApiError("unknown", f"task {task} ended as {phase}", "update this collection")
            if time.monotonic() >= deadline:
                raise ApiError("timeout", f"task {task} is still running after {self.timeout} s")

    def wait_until_deleted(self, *parts: str) -> None:
        """Waits for a deletion that has no task."""
        deadline = time.monotonic() + self.timeout
        while self.find(*parts) is not None:
            if time.monotonic() >= deadline:
                raise ApiError("timeout", f"{'/'.join(parts)} still exists after {self.timeout} s")
            time.sleep(0.25)

    def request(self, method: str, target: str, body: Json | None = None) -> Json:
        """Sends a request. Each attempt has the same idempotency key, so a change happens once."""
        headers = dict(self._headers)
        if method != "GET":
            headers["Idempotency-Key"] = str(uuid.uuid4())
        if body is not None:
            headers["Content-Type"] = "application/json"
        started = last_limited = time.monotonic()
        pause = 0.25
        while True:
            try:
                return self._attempt(method, target, body, headers)
            except ApiError as error:
                now, delay = time.monotonic(), max(pause, error.retry_after)
                if error.code == "rate_limited" and now + delay < started + RATE_LIMIT_SECONDS:
                    # Forks that were refused together should not return together.
                    delay += random.uniform(0, pause)
                    last_limited = now + delay
                elif error.code not in TRANSIENT or now >= last_limited + RETRY_SECONDS:
                    raise
            time.sleep(delay)
            pause = min(pause * 2, 4)

    def _attempt(
        self, method: str, target: str, body: Json | None, headers: dict[str, str]
    ) -> Json:
        try:
            content = None if body is None else json.dumps(body)
            self._connection.request(method, "/api/v1" + target, content, headers)
            response = self._connection.getresponse()
            text = response.read()
        except ssl.SSLCertVerificationError as error:
            raise ApiError("invalid", f"the host's certificate is not trusted: {error}") from None
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise ApiError("unavailable", f"the connection failed: {error}") from None
        try:
            reply: Json = json.loads(text or b"{}")
        except ValueError:
            raise ApiError("unknown", f"unexpected reply with status {response.status}") from None
        if response.status >= 300:
            message = reply.get("message", f"unexpected status {response.status}")
            seconds = response.getheader("Retry-After", "")
            retry_after = int(seconds) if seconds.isdecimal() else 0
            raise ApiError(reply.get("code", "unknown"), message, hint_of(reply), retry_after)
        return reply
