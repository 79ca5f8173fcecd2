#!/usr/bin/python
"""Creates, updates or deletes a VM."""

from __future__ import annotations

import contextlib

from ..module_utils.api import ApiError, Json, path
from ..module_utils.power import set_power
from ..module_utils.run import ACCEPT_RISK, PURGE, STATE, Run, given, run
from ..module_utils.sizes import mib
from ..module_utils.vm_apply import apply, configure, desired_volumes, settings
from ..module_utils.volumes import (
    boot_volume,
    check_place,
    create_boot_volume,
    move_volume,
    usable_pools,
)

DOCUMENTATION = """
module: vm
short_description: Create, update or delete a VM
description:
  - Options that are omitted are left as they are. A new VM is stopped unless O(power) is set.
  - The cluster makes all changes to a VM's settings and devices, or none. A change that cannot be
    made while the VM runs needs O(allow_restart) or O(power=stopped).
author: The limiquantix maintainers
extends_documentation_fragment: limiquantix.cluster.connection
options:
  name:
    description: The VM's name.
    type: str
    required: true
  state:
    description: V(absent) shuts the VM down and moves it to the trash with its snapshots.
    type: str
    choices: [present, absent]
    default: present
  deletion_protection:
    description:
      - Refuse to delete the VM and its attached volumes.
      - O(state=absent) fails for a protected VM. Turn the protection off in an earlier task.
    type: bool
    version_added: 0.6.0
  delete_volumes:
    description:
      - With O(state=absent), also delete the volumes of the VM's writable disks.
      - A read-only disk's volume is deleted only if it was created for this VM and no other VM
        has it.
    type: bool
    default: false
  purge:
    description:
      - With O(state=absent), delete permanently instead of moving to the trash.
      - This requires the C(destroy) action, and does not affect what is already in the trash.
    type: bool
    default: false
    version_added: 0.7.0
  allow_restart:
    description:
      - Shut a running VM down and start it again if a change needs that.
      - If the guest has not shut down after 240 seconds, the task fails and the VM keeps running.
    type: bool
    default: false
    version_added: 0.4.0
  shutdown_timeout:
    description:
      - The seconds after which O(power=stopped) and O(state=absent) power off a guest that has not
        shut down. V(0) waits without a limit.
      - By default, the task fails after 240 seconds and the VM keeps running.
    type: int
    version_added: 0.7.0
  accept_risk:
    description: Allow a change that ends the VM's HA, scheduled backups or encryption.
    type: bool
    default: false
    version_added: 0.7.0
  template:
    description: The template that a new VM is deployed from.
    type: str
  image:
    description: The disk image that a new VM's boot disk is a copy of.
    type: str
  disk_size:
    description: The size of the first disk, such as V(20G). The disk can only grow.
    type: str
  encrypted:
    description: Whether the first disk is encrypted. A change fails while the disk has snapshots.
    type: bool
  pool:
    description:
      - The pool of a new VM's disks.
      - Defaults to the only shared pool, or to local storage if there is none. With several shared
        pools, a new VM with a disk needs O(pool) or O(local).
    type: str
  local:
    description: Put a new VM's disks on its host's local storage, which has no HA.
    type: bool
    version_added: 0.7.0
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
  cores_per_socket:
    description: The cores of each CPU socket. The vCPUs fill one socket after another.
    type: int
    version_added: 0.6.0
  memory_guarantee_percent:
    description: The share of the memory that never moves to the host's memory tier.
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
  hotplug_slots:
    description: The number of hot-plug slots, up to 8.
    type: int
  io_threads:
    description: The number of I/O threads for each virtio or SCSI disk, at most one per queue.
    type: int
  nested_virtualization:
    description: Let the guest run its own hypervisor.
    type: bool
  ignore_unknown_msrs:
    description: Let accesses to unknown model-specific registers succeed.
    type: bool
    version_added: 0.6.0
  vmware_tools:
    description: Let VMware Tools serve as the guest agent and read guestinfo.
    type: bool
    version_added: 0.6.0
  guestinfo:
    description:
      - Texts that every process in the guest can read through VMware Tools, by their keys.
      - A null value removes its key. Keys that are not listed are kept.
    type: dict
    version_added: 0.6.0
  update_guestinfo:
    description:
      - The cluster never returns values, so by default only the missing keys are set.
      - V(always) also replaces the values of existing keys, and always reports a change.
    type: str
    choices: [missing, always]
    default: missing
    version_added: 0.6.0
  serial:
    description: The SMBIOS serial number. With an empty text, the guest sees the VM's UUID.
    type: str
    version_added: 0.6.0
  smbios:
    description: All other SMBIOS strings, by names such as C(sys_vendor) and C(product_name).
    type: dict
    version_added: 0.6.0
  vmware_uuid_order:
    description: Show the guest its UUID in VMware's byte order.
    type: bool
    version_added: 0.6.0
  disk_identities:
    description:
      - What the disks report about themselves, in guest order. Further disks are left as they are.
      - An empty text restores a default.
    type: list
    elements: dict
    version_added: 0.6.0
    suboptions:
      vendor: {description: The vendor of a SCSI disk., type: str}
      product: {description: The product name or model., type: str}
      serial: {description: The serial number., type: str}
      wwn: {description: 16 or 32 hexadecimal digits in lower case., type: str}
  nic_names:
    description: The ACPI names of the NICs, in guest order. Further NICs are left as they are.
    type: list
    elements: dict
    version_added: 0.6.0
    suboptions:
      acpi_index: {description: The onboard index. V(0) removes it., type: int}
      acpi_label: {description: The label that goes with the index., type: str}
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
    description:
      - A network for each NIC, in guest order.
      - A NIC that changes its position or its network keeps its MAC address.
    type: list
    elements: str
  disconnected_nics:
    description:
      - The positions of the NICs whose cable is unplugged, counted from 0 in guest order.
      - All other NICs are connected, so V([]) connects every NIC.
    type: list
    elements: int
    version_added: 0.6.0
  volumes:
    description: Volumes that must be attached, in this order. Other disks keep their positions.
    type: list
    elements: str
  disks:
    description:
      - The volumes of all disks, in guest order. Other volumes are detached and kept.
      - Mutually exclusive with O(volumes), O(template), O(image) and O(disk_size).
    type: list
    elements: str
    version_added: 0.4.0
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
changes:
  description: The cluster's list of changes to an existing VM's settings and devices.
  returned: success
  type: list
  elements: dict
  version_added: 0.4.0
"""

TEXTS = {"type": "list", "elements": "str"}
DICTS = {"type": "list", "elements": "dict"}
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
    "deletion_protection": {"type": "bool"},
    "delete_volumes": {"type": "bool", "default": False},
    "purge": PURGE,
    "allow_restart": {"type": "bool", "default": False},
    "shutdown_timeout": {"type": "int"},
    "accept_risk": ACCEPT_RISK,
    "template": {},
    "image": {},
    "disk_size": {},
    "encrypted": {"type": "bool"},
    "pool": {},
    "local": {"type": "bool"},
    "host": {},
    "vcpus": {"type": "int"},
    "memory": {},
    "vcpus_max": {"type": "int"},
    "cores_per_socket": {"type": "int"},
    "memory_max": {},
    "memory_guarantee_percent": {"type": "int"},
    "os": {},
    "firmware": {"choices": ["uefi", "bios"]},
    "tpm": {"type": "bool"},
    "hotplug_slots": {"type": "int"},
    "io_threads": {"type": "int"},
    "nested_virtualization": {"type": "bool"},
    "ignore_unknown_msrs": {"type": "bool"},
    "vmware_tools": {"type": "bool"},
    "guestinfo": {"type": "dict", "no_log": True},
    "update_guestinfo": {"choices": ["missing", "always"], "default": "missing"},
    "serial": {},
    "smbios": {"type": "dict"},
    "vmware_uuid_order": {"type": "bool"},
    "disk_identities": {**DICTS, "options": {"vendor": {}, "product": {}, "serial": {}, "wwn": {}}},
    "nic_names": {**DICTS, "options": {"acpi_index": {"type": "int"}, "acpi_label": {}}},
    "autostart": {"type": "bool"},
    "notes": {},
    "tags": TEXTS,
    "networks": TEXTS,
    "disconnected_nics": {"type": "list", "elements": "int"},
    "volumes": TEXTS,
    "disks": TEXTS,
    "iso": {},
    "cloud_init": {"type": "dict", "options": CLOUD_INIT},
    "power": {"choices": ["running", "stopped"]},
}
EXCLUSIVE = [("template", "image")]
EXCLUSIVE += [("disks", other) for other in ("volumes", "template", "image", "disk_size")]


def seed(options: Json | None) -> Json | None:
    if options is None:
        return None
    fields = given(**options)
    interface = given(address=fields.pop("address", None), gateway=fields.pop("gateway", None))
    return {**fields, "interfaces": [interface]} if interface else fields


def required_host(task: Run) -> str | None:
    """The host that the task names, or the only one that reaches a listed volume."""
    options = task.params
    names = options["disks"] or options["volumes"] or []
    volumes = [task.existing("volumes", name) for name in names]
    local = [None, *(pool["id"] for pool in usable_pools(task) if not pool["shared"])]
    hosts = [options["host"], *(it["host"] for it in volumes if it and it.get("pool") in local)]
    return next(filter(None, hosts), None)


def wants_boot_volume(options: Json) -> bool:
    return options["template"] is None and bool(options["image"] or options["disk_size"])


def create(task: Run) -> None:
    options = task.params
    fields, size = settings(options), mib(options["disk_size"])
    # `update` protects the complete VM, so that a failed creation can still be undone.
    fields.pop("deletion_protection", None)
    if options["networks"] is not None:
        fields["nics"] = [{"network": network} for network in options["networks"]]
    if options["iso"]:
        fields["cdroms"] = [{"image": options["iso"]}]
    request = given(
        name=options["name"], host=required_host(task), cloud_init=seed(options["cloud_init"])
    )
    if options["template"] is not None:
        request |= given(pool=options["pool"], local=options["local"] or None)
        request |= given(disk_size=size, settings=fields)
        reply = task.change("POST", path("templates", options["template"], "deploy"), request)
        for made in reply.get("vms", []):
            for copy in made["tasks"]:
                task.api.wait(copy)
        return
    if "vcpus" not in fields or "memory" not in fields:
        raise ApiError("invalid", "a new VM needs `template`, or `vcpus` and `memory`")
    request |= fields | {"boot": {"firmware": {}}}
    if not wants_boot_volume(options):
        disks = [{"volume": volume} for volume in desired_volumes(task, [])]
        task.change("POST", "/vms", request | {"disks": disks})
        return
    # The cluster records a volume as the VM's own only if the VM exists first.
    vm = task.change("POST", "/vms", request)
    try:
        add_boot_disk(task, vm)
    except ApiError as error:
        # The next run continues after a timeout, and after a failure to clean up.
        if error.code != "timeout":
            with contextlib.suppress(ApiError):
                if volume := boot_volume(task, vm)[1]:
                    task.discard("volumes", volume)
                task.discard("vms", vm)
        raise


def add_boot_disk(task: Run, vm: Json) -> None:
    task.changed = True
    if not task.check_mode:
        # A caller who may not configure the VM must not leave a volume behind.
        task.api.request("POST", path("vms", vm["id"], "apply"), {"dry_run": True})
        volume = create_boot_volume(task, vm, may_move=required_host(task) is None)
        apply(task, vm, {"disks": [{"volume": volume}]})


def set_guestinfo(task: Run, vm: Json) -> None:
    known, always = vm.get("guestinfo_keys", []), task.params["update_guestinfo"] == "always"
    values, removed = {}, []
    for key, value in (task.params["guestinfo"] or {}).items():
        exists = str(key).lower().removeprefix("guestinfo.") in known
        if value is None:
            removed += [key] if exists else []
        elif not isinstance(value, str):
            raise ApiError("invalid", f"the value of guestinfo key `{key}` must be a text")
        elif always or not exists:
            values[key] = value
    if values or removed:
        task.change("PATCH", path("vms", vm["id"], "guestinfo"), {"set": values, "unset": removed})


def update(task: Run, vm: Json) -> list[Json]:
    power, size = task.params["power"], mib(task.params["disk_size"])
    # The VM has never run and has no disk, as after an interrupted creation.
    if wants_boot_volume(task.params) and not vm["disks"] and vm["generation"] == 0:
        add_boot_disk(task, vm)
        vm = task.api.get("vms", vm["id"])
    needs_disk = size or task.params["encrypted"] is not None
    volumes = desired_volumes(task, [disk["volume"] for disk in vm["disks"]]) if needs_disk else []
    first = task.existing("volumes", volumes[0]) if volumes else None
    if first and size and size < first["size"]:
        raise ApiError("invalid", f"the first disk has {first['size']} MiB and cannot shrink")
    if power == "stopped":
        set_power(task, vm, power, shutdown_timeout=task.params["shutdown_timeout"])
    set_guestinfo(task, vm)
    changes = configure(task, vm["id"])
    if first:
        move_volume(task, first)
    if first and task.differs("disk_size", first["size"], size):
        task.change("PATCH", path("volumes", first["id"]), {"size": size})
    if power == "running":
        set_power(task, vm, power)
    return changes


def is_only_for(task: Run, vm: Json, volume_id: str) -> bool:
    """Whether a volume was created for the VM, and no other VM has it."""
    if task.api.get("volumes", volume_id).get("created_for") != vm["id"]:
        return False
    users = task.api.request("GET", f"/vms?filter=disks.volume:{volume_id}")["items"]
    return [user["id"] for user in users] == [vm["id"]]


def delete(task: Run, vm: Json) -> None:
    # The cluster would refuse only after the VM has been powered off.
    if vm.get("deletion_protection"):
        message = f"VM {vm['name']} and its volumes are protected from deletion"
        raise ApiError("in_use", message, "set `deletion_protection: false` in an earlier task")
    with_volumes, purge = task.params["delete_volumes"], task.params["purge"]
    disks = vm["disks"] if with_volumes else []
    writable = [disk["volume"] for disk in disks if not disk["read_only"]]
    read_only = [disk["volume"] for disk in disks if disk["read_only"]]
    own = [it for it in read_only if vm["phase"] != "deleting" and is_only_for(task, vm, it)]
    task.differs("deleted_volumes", [], writable + own)
    # A guest must flush what outlives the VM. If nothing does, it need not be asked.
    force = with_volumes and not (vm.get("folders") or vm.get("passthrough"))
    set_power(task, vm, "stopped", force, task.params["shutdown_timeout"])
    # Each volume is deleted by the request that takes it from the VM, so that an interruption
    # leaves none that the next run cannot find. `volumes=1` covers only the writable ones.
    if own and not task.check_mode:
        kept = [{"volume": disk["volume"]} for disk in disks if disk["volume"] not in own]
        apply(task, vm, {"disks": kept, "delete_detached_volumes": True})
    task.delete("vms", vm, volumes=with_volumes, purge=purge)
    for volume_id in [] if task.check_mode else writable + own:
        if volume := task.api.find("volumes", volume_id):
            task.delete("volumes", volume, purge=purge)


def work(task: Run) -> Json:
    name, state = task.params["name"], task.params["state"]
    check_place(task.params)
    vm, changes = task.api.find("vms", name), []
    if task.differs("state", "absent" if vm is None else "present", state):
        if vm is None:
            # A new VM has no protection to lose, although its disks are attached in several steps.
            task.api.accept_risk()
            create(task)
        else:
            delete(task, vm)
        vm = task.api.find("vms", name)
    if vm is not None and state == "present":
        changes = update(task, vm)
        vm = task.api.get("vms", vm["id"])
    return {"vm": vm, "changes": changes}


if __name__ == "__main__":
    run(OPTIONS, work, mutually_exclusive=EXCLUSIVE)
