"""A client for the limiquantix API.

`limiquantix.api` has a module for each operation and `limiquantix.models` a class for each schema.
Both are generated from the OpenAPI document.
"""

from .client import AuthenticatedClient, Client
from .errors import Error, Refused, TaskFailed
from .session import connect, sign_in, sign_out
from .tasks import wait
from .trust import FingerprintError, fetch_fingerprint

__all__ = (
    "AuthenticatedClient",
    "Client",
    "Error",
    "FingerprintError",
    "Refused",
    "TaskFailed",
    "connect",
    "fetch_fingerprint",
    "sign_in",
    "sign_out",
    "wait",
)
