#!/usr/bin/python
"""Starts, stops, restarts or suspends a VM."""

from __future__ import annotations

from ..module_utils.api import Json
from ..module_utils.power import set_power
from ..module_utils.run import Run, run

DOCUMENTATION = """
module: vm_power
short_description: Start, stop, restart or suspend a VM
description: Brings a VM to a power state and waits for it.
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  name:
    description: The VM's name or ID.
    type: str
    required: true
  state:
    description: The power state. V(restarted) always reports a change.
    type: str
    choices: [running, stopped, suspended, restarted]
    required: true
  force:
    description: Power the VM off without asking the guest.
    type: bool
    default: false
  shutdown_timeout:
    description:
      - The seconds after which a guest that has not shut down is powered off. V(0) means never.
      - By default, the task fails after 240 seconds and the VM keeps running.
    type: int
"""

EXAMPLES = """
- limiquantix.cluster.vm_power: {name: web, state: stopped, shutdown_timeout: 600}
"""

RETURN = """
vm: {description: The VM as the API reports it., returned: success, type: dict}
"""

OPTIONS = {
    "name": {"required": True},
    "state": {"required": True, "choices": ["running", "stopped", "suspended", "restarted"]},
    "force": {"type": "bool", "default": False},
    "shutdown_timeout": {"type": "int"},
}


def work(task: Run) -> Json:
    options = task.params
    vm = task.existing("vms", options["name"])
    if vm is None:
        return {"vm": None}
    set_power(task, vm, options["state"], options["force"], options["shutdown_timeout"])
    return {"vm": task.api.get("vms", vm["id"])}


if __name__ == "__main__":
    run(OPTIONS, work)
