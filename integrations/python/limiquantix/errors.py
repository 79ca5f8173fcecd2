"""The errors that the API reports. This module replaces the generated one."""

import json


class Error(Exception):
    """An error from the cluster. Branch on `code`, and show `message` and `hint`."""

    def __init__(self, code: str, message: str, hint: str) -> None:
        super().__init__(f"{message} ({hint})" if hint else message)
        self.code = code
        self.message = message
        self.hint = hint


class Refused(Error):
    """The cluster refused a request."""

    def __init__(self, status_code: int, content: bytes) -> None:
        try:
            body = dict(json.loads(content))
        except (TypeError, ValueError):
            # A proxy, or the HTTP layer, answered instead of the API.
            body = {}
        message = body.get("message", f"unexpected HTTP status {status_code}")
        super().__init__(body.get("code", "unknown"), message, body.get("hint", ""))
        self.status_code = status_code
        self.content = content
        self.request_id: str | None = body.get("request_id")


class TaskFailed(Error):
    """The cluster accepted a request, and its task failed."""


# The name that the generated code uses.
UnexpectedStatus = Refused
