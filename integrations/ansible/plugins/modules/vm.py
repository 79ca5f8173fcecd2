#!/usr/bin/python
"""Creates, updates or deletes a VM."""

from __future__ import annotations

import itertools

from ..module_utils.api import ApiError, Json, path
from ..module_utils.power import power_of, set_power
from ..module_utils.run import STATE, Run, given, mib, run
from ..module_utils.volumes import create_volume

DOCUMENTATION = """
module: vm
short_description: Create, update or delete a VM
description:
  - Options that are omitted are left as they are. A new VM is stopped unless O(power) is set.
  - The module never shuts a VM down to change its hardware. Set O(power=stopped) for that.
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  name:
    description: The VM's name.
    type: str
    required: true
  state:
    description: V(absent) shuts the VM down and deletes it with its snapshots.
    type: str
    choices: [present, absent]
    default: present
  delete_volumes:
    description: With O(state=absent), also delete all volumes that the VM has.
    type: bool
    default: false
  template:
    description: The template that a new VM is deployed from.
    type: str
  image:
    description: The disk image that a new VM's boot disk is a copy of.
    type: str
  disk_size:
    description: The size of the first disk, such as V(20G). The disk can only grow.
    type: str
  pool:
    description: The pool of a new VM's disks. Defaults to local storage.
    type: str
  host:
    description: The host of a new VM. By default, the cluster chooses.
    type: str
  vcpus:
    description: The number of vCPUs. It changes live up to O(vcpus_max).
    type: int
  memory:
    description: The memory size, such as V(4G). It changes live up to O(memory_max).
    type: str
  vcpus_max:
    description: The limit for hot-added vCPUs.
    type: int
  memory_max:
    description: The limit for hot-added memory.
    type: str
  os:
    description: The guest system, such as V(linux) or V(windows_server).
    type: str
  firmware:
    description: The firmware.
    type: str
    choices: [uefi, bios]
  tpm:
    description: Add a TPM 2.0.
    type: bool
  autostart:
    description: Start the VM with its host.
    type: bool
  notes:
    description: Free text.
    type: str
  tags:
    description: All of the VM's tags.
    type: list
    elements: str
  networks:
    description: A network for each NIC. A NIC whose network changes keeps its MAC address.
    type: list
    elements: str
  volumes:
    description: Volumes that must be attached. Other disks stay.
    type: list
    elements: str
  iso:
    description: The ISO image in the first CD-ROM drive. An empty text ejects it.
    type: str
  cloud_init:
    description: The cloud-init settings of a new VM. An existing VM's settings are not changed.
    type: dict
    suboptions:
      hostname: {description: The host name., type: str}
      ssh_keys: {description: OpenSSH public keys., type: list, elements: str}
      user_data: {description: A cloud-config document or a script., type: str}
      address: {description: The first NIC's static address with its prefix., type: str}
      gateway: {description: The default gateway., type: str}
      dns_servers: {description: DNS servers., type: list, elements: str}
      dns_search: {description: DNS search domains., type: list, elements: str}
  power:
    description: The power state.
    type: str
    choices: [running, stopped]
"""

EXAMPLES = """
- limiquantix.cluster.vm:
    name: web
    template: debian
    memory: 4G
    networks: [lan]
    tags: ["env:prod"]
    power: running
"""

RETURN = """
vm: {description: The VM as the API reports it., returned: success, type: dict}
"""

NAME_MAX = 63
TEXTS = {"type": "list", "elements": "str"}
CLOUD_INIT = {
    "hostname": {},
    "ssh_keys": {**TEXTS, "no_log": False},
    "user_data": {"no_log": True},
    "address": {},
    "gateway": {},
    "dns_servers": TEXTS,
    "dns_search": TEXTS,
}
OPTIONS = {
    "name": {"required": True},
    "state": STATE,
    "delete_volumes": {"type": "bool", "default": False},
    "template": {},
    "image": {},
    "disk_size": {},
    "pool": {},
    "host": {},
    "vcpus": {"type": "int"},
    "memory": {},
    "vcpus_max": {"type": "int"},
    "memory_max": {},
    "os": {},
    "firmware": {"choices": ["uefi", "bios"]},
    "tpm": {"type": "bool"},
    "autostart": {"type": "bool"},
    "notes": {},
    "tags": TEXTS,
    "networks": TEXTS,
    "volumes": TEXTS,
    "iso": {},
    "cloud_init": {"type": "dict", "options": CLOUD_INIT},
    "power": {"choices": ["running", "stopped"]},
}
# What a reply means when it omits a field.
OMITTED = {"os": "generic", "firmware": "uefi", "tpm": False, "notes": "", "tags": []}


def settings(options: Json) -> Json:
    plain = ("vcpus", "vcpus_max", "os", "firmware", "tpm", "autostart", "notes", "tags")
    sizes = {key: mib(options[key]) for key in ("memory", "memory_max")}
    return given(**{key: options[key] for key in plain}, **sizes)


def seed(options: Json | None) -> Json | None:
    if options is None:
        return None
    fields = given(**options)
    interface = given(address=fields.pop("address", None), gateway=fields.pop("gateway", None))
    return {**fields, "interfaces": [interface]} if interface else fields


def boot_volume_name(task: Run, vm: str) -> str:
    """`VM-boot`, or the next free name. A volume that an earlier VM has left is never reused."""
    suffixes = itertools.chain(["-boot"], (f"-boot-{number}" for number in itertools.count(2)))
    names = (vm[: NAME_MAX - len(suffix)] + suffix for suffix in suffixes)
    return next(name for name in names if task.api.find("volumes", name) is None)


def create(task: Run) -> None:
    options = task.params
    name, size, pool, host = (options[key] for key in ("name", "disk_size", "pool", "host"))
    fields = settings(options)
    if options["networks"] is not None:
        fields["nics"] = [{"network": network} for network in options["networks"]]
    if options["iso"]:
        fields["cdroms"] = [{"image": options["iso"]}]
    volumes = options["volumes"] or []
    for volume in filter(None, (task.api.find("volumes", volume) for volume in volumes)):
        if host is None and "pool" not in volume:
            host = volume["host"]
    request = given(name=name, host=host, cloud_init=seed(options["cloud_init"]))
    if options["template"] is not None:
        request |= given(pool=pool, disk_size=mib(size), settings=fields)
        reply = task.change("POST", path("templates", options["template"], "deploy"), request)
        for made in reply.get("vms", []):
            for copy in made["tasks"]:
                task.api.wait(copy)
        return
    if "vcpus" not in fields or "memory" not in fields:
        raise ApiError("invalid", "a new VM needs `template`, or `vcpus` and `memory`")
    boot = boot_volume_name(task, name) if size or options["image"] else None
    request |= fields | {"boot": {"firmware": {}}}
    request["disks"] = [{"volume": volume} for volume in [boot, *volumes] if volume]
    if boot is None:
        task.change("POST", "/vms", request)
        return
    create_volume(task, boot, mib(size), options["image"], pool, host)
    try:
        task.change("POST", "/vms", request)
    except ApiError:
        # No guest has written to the new volume, and it would block the next run.
        task.change("DELETE", path("volumes", boot))
        raise


def update(task: Run, vm: Json) -> None:
    options, target = task.params, path("vms", vm["id"])
    wanted, current = settings(options), {**OMITTED, **vm}
    if {tag.casefold() for tag in wanted.get("tags", [])} == set(
        map(str.casefold, current["tags"])
    ):
        wanted.pop("tags", None)
    patch = task.changes(current, wanted)
    if power_of(vm) == "running" and options["power"] != "stopped":
        for field in ("vcpus", "memory"):
            if field in patch and vm.get(f"{field}_max"):
                task.change("PUT", f"{target}/{field}", {field: patch.pop(field)})
    if patch:
        task.change("PATCH", target, patch)
    update_disks(task, vm)
    if options["networks"] is not None:
        update_nics(task, vm, [task.id_of("networks", name) for name in options["networks"]])
    if options["iso"] is not None:
        image = task.id_of("images", options["iso"] or None)
        drives = vm.get("cdroms", [])
        if task.differs("iso", (drives[0].get("image") if drives else None) or "", image or ""):
            if drives:
                task.change("PUT", f"{target}/cdroms/0", given(image=image))
            else:
                task.change("PATCH", target, {"cdroms": [{"image": image}]})


def update_disks(task: Run, vm: Json) -> None:
    attached = [disk["volume"] for disk in vm["disks"]]
    size = mib(task.params["disk_size"])
    if size is not None and attached:
        current = task.api.get("volumes", attached[0])["size"]
        if size < current:
            raise ApiError("invalid", f"the first disk has {current} MiB and cannot shrink")
        if task.differs("disk_size", current, size):
            task.change("PATCH", path("volumes", attached[0]), {"size": size})
    wanted = [task.id_of("volumes", name) for name in task.params["volumes"] or []]
    missing = [volume for volume in wanted if volume not in attached]
    task.differs("volumes", attached, attached + missing)
    for volume in missing:
        task.change("POST", path("vms", vm["id"], "disks"), {"volume": volume})


def update_nics(task: Run, vm: Json, networks: list[str | None]) -> None:
    spare, missing = list(vm["nics"]), []
    for network in networks:
        kept = next((nic for nic in spare if nic["network"] == network), None)
        if kept is None:
            missing.append(network)
        else:
            spare.remove(kept)
    if spare or missing:
        task.differs("networks", [nic["network"] for nic in vm["nics"]], networks)
    for network in missing:
        if spare:
            target = path("vms", vm["id"], "nics", spare.pop(0)["mac"], "network")
            task.change("PUT", target, {"network": network})
        else:
            task.change("POST", path("vms", vm["id"], "nics"), {"network": network})
    for nic in spare:
        task.change("DELETE", path("vms", vm["id"], "nics", nic["mac"]))


def delete(task: Run, vm: Json) -> None:
    with_volumes = task.params["delete_volumes"]
    set_power(task, vm, "stopped", force=with_volumes)
    # A volume that is still being copied from its source cannot outlive its VM. A cluster with
    # hosts of 0.2.0 has no such volumes, and refuses the parameter.
    volumes = (task.api.get("volumes", disk["volume"]) for disk in vm["disks"])
    at_once = with_volumes and any(volume.get("copy") for volume in volumes)
    task.change("DELETE", path("vms", vm["id"]) + ("?volumes=1" if at_once else ""))
    for disk in vm["disks"] if with_volumes and not task.check_mode else []:
        volume = task.api.find("volumes", disk["volume"])
        # Even `volumes=1` keeps read-only volumes.
        if volume is not None and volume["phase"] != "deleting":
            task.change("DELETE", path("volumes", disk["volume"]))
        task.api.wait_until_deleted("volumes", disk["volume"])


def work(task: Run) -> Json:
    options = task.params
    name, power = options["name"], options["power"]
    vm = task.api.find("vms", name)
    if task.differs("state", "absent" if vm is None else "present", options["state"]):
        if vm is None:
            create(task)
        else:
            delete(task, vm)
        vm = task.api.find("vms", name)
    if vm is not None and options["state"] == "present":
        if power == "stopped":
            set_power(task, vm, power)
        update(task, vm)
        if power == "running":
            set_power(task, vm, power)
        vm = task.api.get("vms", vm["id"])
    return {"vm": vm}


if __name__ == "__main__":
    run(OPTIONS, work, mutually_exclusive=[("template", "image")])
