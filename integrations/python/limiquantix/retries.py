"""Repeats a request while the host limits the user's write rate."""

import asyncio
import random
import time
import uuid
from collections.abc import AsyncGenerator, Generator

import httpx

# A longer `Retry-After` comes from the sign-in throttle, of which the user must learn at once.
RETRY_AFTER_MAX = 2
RETRY_SECONDS = 30


class Retries(httpx.Auth):
    """An authentication flow is the one hook in which httpx lets a request be sent again."""

    def sync_auth_flow(
        self, request: httpx.Request
    ) -> Generator[httpx.Request, httpx.Response, None]:
        backoff = _Backoff(request)
        while (pause := backoff.pause_after((yield request))) is not None:
            time.sleep(pause)

    async def async_auth_flow(
        self, request: httpx.Request
    ) -> AsyncGenerator[httpx.Request, httpx.Response]:
        backoff = _Backoff(request)
        while (pause := backoff.pause_after((yield request))) is not None:
            await asyncio.sleep(pause)


class _Backoff:
    def __init__(self, request: httpx.Request) -> None:
        if request.method != "GET":
            request.headers.setdefault("Idempotency-Key", str(uuid.uuid4()))
        self._is_repeatable = isinstance(request.stream, httpx.ByteStream)
        self._deadline = time.monotonic() + RETRY_SECONDS
        self._pause = 0.25

    def pause_after(self, reply: httpx.Response) -> float | None:
        """Returns the seconds until the next attempt, or None if the reply is final."""
        header = reply.headers.get("Retry-After", "")
        is_brief = header.isdecimal() and int(header) <= RETRY_AFTER_MAX
        if reply.status_code != 429 or not is_brief or not self._is_repeatable:
            return None
        pause = max(int(header), self._pause) * random.uniform(1, 1.5)
        self._pause = min(self._pause * 2, 4)
        return pause if time.monotonic() + pause < self._deadline else None
