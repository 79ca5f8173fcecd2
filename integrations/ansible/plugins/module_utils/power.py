"""Changes a VM's power state."""

from __future__ import annotations

import time

from .api import ApiError, Json, path
from .run import Run

STATES = {
    "stopped": "stopped",
    "failed": "stopped",
    "deleting": "stopped",
    "stopping": "stopping",
    "suspending": "suspended",
    "suspended": "suspended",
}


def power_of(vm: Json) -> str:
    """Any other phase, including one of a newer host, can have a running guest."""
    return STATES.get(vm["phase"], "running")


def wait_for_shutdown(run: Run, vm: Json) -> str:
    """Returns the state after a shutdown or reboot in progress. A second `stop` is refused."""
    deadline = time.monotonic() + run.api.timeout
    while (current := power_of(run.api.get("vms", vm["id"]))) == "stopping":
        if time.monotonic() >= deadline:
            raise ApiError("timeout", f"VM {vm['name']} is still shutting down", "set `force`")
        time.sleep(1)
    return current


def set_power(
    run: Run, vm: Json, wanted: str, force: bool = False, shutdown_timeout: int | None = None
) -> None:
    """Cuts a guest's power only with `force`, or after a `shutdown_timeout` other than 0."""

    def post(action: str) -> None:
        timed = action in ("stop", "reboot") and shutdown_timeout is not None
        query = f"?timeout={shutdown_timeout}" if timed else ""
        run.change("POST", path("vms", vm["id"], action) + query)

    current = power_of(vm)
    if not run.differs("power", current, wanted):
        return
    if force and (current == "stopping" or wanted in ("stopped", "restarted")):
        if current != "stopped":
            post("kill")
        current = "stopped"
    elif current == "stopping":
        run.changed = True
        current = "stopped" if run.check_mode else wait_for_shutdown(run, vm)
    if current == wanted:
        return
    # A suspended guest is resumed first, so that it can shut down cleanly.
    if current != "running":
        post("start")
    if wanted == "stopped":
        post("stop")
    elif wanted == "suspended":
        post("suspend")
    elif wanted == "restarted" and current != "stopped":
        post("reboot")
