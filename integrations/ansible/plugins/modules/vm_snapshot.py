#!/usr/bin/python
"""Takes, describes, reverts to or deletes a snapshot."""

from __future__ import annotations

from ..module_utils.api import Json, path
from ..module_utils.run import ACCEPT_RISK, Run, given, run

DOCUMENTATION = """
module: vm_snapshot
short_description: Take, revert to or delete a VM's snapshot
description: A snapshot that exists is not taken again.
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  vm:
    description: The VM's name or ID.
    type: str
    required: true
  name:
    description: The snapshot's name.
    type: str
    required: true
  state:
    description: V(reverted) replaces the VM's present state, and always reports a change.
    type: str
    choices: [present, absent, reverted]
    default: present
  description:
    description: What the snapshot is for.
    type: str
  memory:
    description: Also save the memory of a running VM.
    type: bool
    default: false
  quiesce:
    description: Freeze the guest's file systems. By default, they are frozen if it has an agent.
    type: bool
  hardware:
    description:
      - Whether V(reverted) also restores the virtual hardware. A memory snapshot always does.
      - By default, it does if the token may configure the VM.
    type: bool
    version_added: 0.7.0
  discard_memory:
    description: Let V(reverted) ignore the snapshot's memory, so that the guest boots.
    type: bool
    version_added: 0.7.0
  undo:
    description:
      - Whether V(reverted) keeps the present state as an undo point, as it does by default.
      - V(false) needs the C(destroy) action.
    type: bool
    version_added: 0.7.0
  accept_risk:
    description: Allow a revert that ends a protection of the VM, or endangers its guest.
    type: bool
    default: false
    version_added: 0.7.0
"""

EXAMPLES = """
- limiquantix.cluster.vm_snapshot: {vm: web, name: before-patch, description: December updates}
"""

RETURN = """
snapshot: {description: The snapshot as the API reports it., returned: success, type: dict}
"""

OPTIONS = {
    "vm": {"required": True},
    "name": {"required": True},
    "state": {"choices": ["present", "absent", "reverted"], "default": "present"},
    "description": {},
    "memory": {"type": "bool", "default": False},
    "quiesce": {"type": "bool"},
    "undo": {"type": "bool"},
    "hardware": {"type": "bool"},
    "discard_memory": {"type": "bool"},
    "accept_risk": ACCEPT_RISK,
}


def work(task: Run) -> Json:
    options = task.params
    name, state = options["name"], options["state"]
    vm = task.api.find("vms", options["vm"]) if state == "absent" else None
    vm = vm if state == "absent" else task.existing("vms", options["vm"])
    if vm is None:
        return {"snapshot": None}
    parts = ("vms", vm["id"], "snapshots", name)
    snapshot = task.api.find(*parts)
    if task.differs("state", "absent" if snapshot is None else "present", state):
        if state == "present":
            fields = {key: options[key] for key in ("name", "description", "memory", "quiesce")}
            task.change("POST", path(*parts[:-1]), given(**fields))
        elif state == "absent":
            task.change("DELETE", path(*parts))
        else:
            request = given(
                hardware=options["hardware"],
                discard_memory=options["discard_memory"] or None,
                undo=options["undo"],
            )
            task.change("POST", path(*parts, "restore"), request)
    elif snapshot and task.differs(
        "description", snapshot.get("description", ""), options["description"]
    ):
        task.change("PATCH", path(*parts), {"description": options["description"]})
    return {"snapshot": task.api.find(*parts)}


if __name__ == "__main__":
    run(OPTIONS, work)
