"""Changes a VM's power state."""

from __future__ import annotations

from .api import Json, path
from .run import Run

STATES = {
    "starting": "running",
    "running": "running",
    "paused": "running",
    "stopping": "stopping",
    "suspending": "suspended",
    "suspended": "suspended",
}


def power_of(vm: Json) -> str:
    return STATES.get(vm["phase"], "stopped")


def set_power(
    run: Run, vm: Json, wanted: str, force: bool = False, shutdown_timeout: int | None = None
) -> None:
    def post(action: str) -> None:
        timed = action in ("stop", "reboot") and shutdown_timeout is not None
        query = f"?timeout={shutdown_timeout}" if timed else ""
        run.change("POST", path("vms", vm["id"], action) + query)

    current = power_of(vm)
    if not run.differs("power", current, wanted):
        return
    if current == "stopping" or (force and wanted in ("stopped", "restarted")):
        if current != "stopped":
            post("kill" if force else "stop")
        current = "stopped"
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
