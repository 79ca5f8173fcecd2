#!/usr/bin/python
"""Puts a host into maintenance mode, or takes it out."""

from __future__ import annotations

import time

from ..module_utils.api import ApiError, Json, path
from ..module_utils.run import Run, run

DOCUMENTATION = """
module: host_maintenance
short_description: Enter or exit a host's maintenance mode
description:
  - Entering waits until no VM runs on the host, so that the next task can reboot it.
  - The module fails, and the host stays in maintenance mode, if a VM has not left in time.
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  name:
    description: The host's name or ID.
    type: str
    required: true
  state:
    description: Whether the host is in maintenance mode.
    type: str
    choices: [present, absent]
    default: present
  wait:
    description: Wait for the evacuation, for at most O(timeout) seconds.
    type: bool
    default: true
"""

EXAMPLES = """
- limiquantix.cluster.host_maintenance: {name: host-2, state: present}
"""

RETURN = """
host: {description: The host as the API reports it., returned: success, type: dict}
"""

OPTIONS = {
    "name": {"required": True},
    "state": {"choices": ["present", "absent"], "default": "present"},
    "wait": {"type": "bool", "default": True},
}


def wait_until_empty(task: Run, host: str) -> None:
    deadline = time.monotonic() + task.api.timeout
    while True:
        maintenance = task.api.get("hosts", host).get("maintenance")
        if not maintenance:
            raise ApiError("wrong_phase", "someone else ended the host's maintenance")
        staying = maintenance["staying"]
        if not staying:
            return
        causes = "; ".join(f"{vm['name']}: {vm['condition']['cause']}" for vm in staying)
        if all(vm["condition"]["code"] == "bound_to_host" for vm in staying):
            raise ApiError("in_use", "running VMs cannot leave the host", causes)
        if time.monotonic() >= deadline:
            raise ApiError("timeout", "VMs still run on the host", causes)
        time.sleep(1)


def work(task: Run) -> Json:
    options = task.params
    host = task.api.get("hosts", options["name"])
    wanted = options["state"] == "present"
    if task.differs("maintenance", bool(host.get("maintenance")), wanted):
        task.change("PUT", path("hosts", host["id"], "maintenance"), {"on": wanted})
    if wanted and options["wait"] and not task.check_mode:
        wait_until_empty(task, host["id"])
    return {"host": task.api.get("hosts", host["id"])}


if __name__ == "__main__":
    run(OPTIONS, work)
