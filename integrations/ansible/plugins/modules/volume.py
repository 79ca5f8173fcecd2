#!/usr/bin/python
"""Creates, grows, moves or deletes a volume."""

from __future__ import annotations

from ..module_utils.api import ApiError, Json, path
from ..module_utils.run import ACCEPT_RISK, PURGE, STATE, Run, run
from ..module_utils.sizes import mib
from ..module_utils.volumes import check_place, create_volume, move_volume, usable_pools

DOCUMENTATION = """
module: volume
short_description: Create, grow, move or delete a volume
description: Options that are omitted are left as they are.
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  name:
    description: The volume's name.
    type: str
    required: true
  state:
    description: V(absent) moves the volume to the trash, and fails while a VM has the volume.
    type: str
    choices: [present, absent]
    default: present
  purge:
    description:
      - With O(state=absent), delete permanently instead of moving to the trash.
      - This requires the C(destroy) action, and does not affect what is already in the trash.
    type: bool
    default: false
    version_added: 0.7.0
  size:
    description: A size such as V(20G). A volume can only grow. Defaults to the image's size.
    type: str
  pool:
    description:
      - The pool. An existing volume is moved to it.
      - A new volume defaults to the only shared pool, or to local storage if there is none. With
        several shared pools, it needs O(pool) or O(local).
    type: str
  local:
    description: Use a host's local storage, which has no HA. An existing volume is moved there.
    type: bool
    version_added: 0.7.0
  accept_risk:
    description: Allow a move that ends the high availability of the volume's VM.
    type: bool
    default: false
    version_added: 0.7.0
  encrypted:
    description: Whether the volume is encrypted. A change fails while the volume has snapshots.
    type: bool
  image:
    description: The disk image that a new volume is a copy of.
    type: str
  host:
    description: The host that creates a new volume, and stores it if it is local.
    type: str
"""

EXAMPLES = """
- limiquantix.cluster.volume: {name: data, size: 100G, pool: nas}
"""

RETURN = """
volume: {description: The volume as the API reports it., returned: success, type: dict}
"""

OPTIONS = {
    "name": {"required": True},
    "state": STATE,
    "purge": PURGE,
    "size": {},
    "pool": {},
    "local": {"type": "bool"},
    "accept_risk": ACCEPT_RISK,
    "encrypted": {"type": "bool"},
    "image": {},
    "host": {},
}


def pool_id(task: Run, name: str) -> str | None:
    for pool in usable_pools(task):
        if name.casefold() in (pool["id"], pool["name"].casefold()):
            return str(pool["id"])
    return task.id_of("pools", name)


def work(task: Run) -> Json:
    options = task.params
    check_place(options)
    name, size = options["name"], mib(options["size"])
    volume = task.api.find("volumes", name)
    if task.differs("state", "absent" if volume is None else "present", options["state"]):
        if volume is None:
            create_volume(task, name, size, options["host"])
        else:
            task.delete("volumes", volume, purge=options["purge"])
    elif volume is not None:
        if volume["phase"] == "failed":
            raise ApiError("not_ready", f"volume {name} has failed", "delete it and run again")
        if size is not None and size < volume["size"]:
            raise ApiError("invalid", f"volume {name} has {volume['size']} MiB and cannot shrink")
        pool = pool_id(task, options["pool"]) if options["pool"] else None
        move_volume(task, volume, "" if options["local"] else pool)
        if task.differs("size", volume["size"], size):
            task.change("PATCH", path("volumes", volume["id"]), {"size": size})
    return {"volume": task.api.find("volumes", name)}


if __name__ == "__main__":
    run(OPTIONS, work)
