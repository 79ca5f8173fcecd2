"""Sends a VM's desired configuration to the cluster, which works out and makes the changes."""

from __future__ import annotations

from .api import ApiError, Json, path
from .run import Run, given
from .sizes import mib

PLAIN = (
    "vcpus",
    "vcpus_max",
    "cores_per_socket",
    "memory_guarantee_percent",
    "os",
    "firmware",
    "tpm",
    "hotplug_slots",
    "io_threads",
    "nested_virtualization",
    "ignore_unknown_msrs",
    "vmware_tools",
    "serial",
    "smbios",
    "vmware_uuid_order",
    "autostart",
    "deletion_protection",
    "notes",
    "tags",
)
SIZES = ("memory", "memory_max")
# What a reply means when it omits a field.
OMITTED = {
    "os": "generic",
    "firmware": "uefi",
    "tpm": False,
    "io_threads": 1,
    "nested_virtualization": False,
    "ignore_unknown_msrs": False,
    "vmware_tools": False,
    "serial": "",
    "smbios": {},
    "vmware_uuid_order": False,
    "deletion_protection": False,
    "notes": "",
    "tags": [],
}
# The options that have a dictionary for each device: its list, and its fields with their defaults.
BY_POSITION: dict[str, tuple[str, Json]] = {
    "disk_identities": ("disks", {"vendor": "", "product": "", "serial": "", "wwn": ""}),
    "nic_names": ("nics", {"acpi_index": 0, "acpi_label": ""}),
}
# In check mode, these say nothing about a real run: earlier tasks have been skipped, and the token
# may be a viewer's.
INCONCLUSIVE = {
    "forbidden",
    "not_found",
    "not_ready",
    "in_use",
    "invalid",
    "wrong_phase",
    "exhausted",
}
CONFLICT_ATTEMPTS = 20


def settings(options: Json) -> Json:
    return given(**{key: options[key] for key in PLAIN}, **{it: mib(options[it]) for it in SIZES})


def configure(task: Run, vm_id: str) -> list[Json]:
    """Applies the task's options, and returns the changes that the cluster reports."""
    attempt = 1
    while True:
        try:
            return configure_once(task, task.api.get("vms", vm_id))
        except ApiError as error:
            if error.code != "revision_conflict" or attempt == CONFLICT_ATTEMPTS:
                raise
        attempt += 1


def configure_once(task: Run, vm: Json) -> list[Json]:
    before = configuration(vm)
    target = desired(task, before)
    wanted = {key: it for key, it in target.items() if it != before[key]}
    for option, devices in (("disk_identities", "volumes"), ("nic_names", "networks")):
        entries = [given(**it) for it in task.params[option] or []]
        if len(entries) > len((before | target)[devices]):
            raise ApiError("invalid", f"`{option}` has more entries than the VM has devices")
        is_set = all(
            new.items() <= old.items() for new, old in zip(entries, before[option], strict=False)
        )
        # After a change of the list, the same positions can mean other devices.
        if entries and (devices in wanted or not is_set):
            wanted[option] = entries
    # A task with nothing to ask for needs neither `vm_configure` nor a current cluster.
    if not wanted:
        return []
    # A NIC that moves keeps its link state, so the same positions can mean other NICs.
    if "networks" in wanted and "disconnected_nics" in target:
        wanted["disconnected_nics"] = target["disconnected_nics"]
    try:
        reply = apply(task, vm, request(vm, wanted, task.params["allow_restart"]))
    except ApiError as error:
        if not task.check_mode or error.code not in INCONCLUSIVE:
            raise
        task.warn(f"The cluster did not confirm the change: {error}")
        task.changed |= bool(task.changes(before, wanted))
        return []
    # These lists grow with the devices, which is no news to a task that does not set them.
    unasked = BY_POSITION.keys() - wanted.keys()
    after = {key: it for key, it in configuration(reply["vm"]).items() if key not in unasked}
    task.changes(before, after)
    changes: list[Json] = reply["changes"]
    restarts = ", ".join(it["description"] for it in changes if it["needs_restart"])
    if restarts and not task.params["allow_restart"] and task.params["power"] != "stopped":
        task.warn(f"A real run needs `allow_restart` or a stopped VM for: {restarts}")
    return changes


def configuration(vm: Json) -> Json:
    """A VM in terms of the module's options, with IDs in place of names."""
    drives = vm.get("cdroms") or [{}]
    by_position = {
        option: [{key: it.get(key, fields[key]) for key in fields} for it in vm[devices]]
        for option, (devices, fields) in BY_POSITION.items()
    }
    return {key: vm.get(key, OMITTED.get(key)) for key in PLAIN + SIZES} | {
        **by_position,
        "volumes": [disk["volume"] for disk in vm["disks"]],
        "networks": [nic["network"] for nic in vm["nics"]],
        "disconnected_nics": [at for at, nic in enumerate(vm["nics"]) if nic.get("disconnected")],
        "iso": drives[0].get("image") or "",
    }


def desired(task: Run, current: Json) -> Json:
    """The given options in the form of `configuration`."""
    options = task.params
    wanted = settings(options)
    if set(map(str.casefold, wanted.get("tags", []))) == set(map(str.casefold, current["tags"])):
        wanted.pop("tags", None)
    if options["networks"] is not None:
        wanted["networks"] = [task.id_of("networks", name) for name in options["networks"]]
    if options["disconnected_nics"] is not None:
        wanted["disconnected_nics"] = sorted(set(options["disconnected_nics"]))
        for position in wanted["disconnected_nics"]:
            if not 0 <= position < len((current | wanted)["networks"]):
                message = f"the VM has no NIC at position {position}"
                raise ApiError("invalid", message, "`disconnected_nics` counts from 0")
    if options["iso"] is not None:
        wanted["iso"] = task.id_of("images", options["iso"] or None) or ""
    return wanted | {"volumes": desired_volumes(task, current["volumes"])}


def desired_volumes(task: Run, attached: list[str]) -> list[str]:
    """All volumes in guest order. With `volumes`, an unlisted disk keeps its position."""
    names = task.params["disks"] or task.params["volumes"] or []
    listed = list(dict.fromkeys(task.id_of("volumes", name) or name for name in names))
    if task.params["disks"] is not None:
        return listed
    remaining = iter(listed)
    return [next(remaining) if it in listed else it for it in attached] + list(remaining)


def request(vm: Json, wanted: Json, allow_restart: bool) -> Json:
    fields = {key: it for key, it in wanted.items() if key in PLAIN + SIZES}
    body: Json = {"allow_restart": allow_restart, "settings": fields}
    current = configuration(vm)
    if wanted.keys() & {"networks", "disconnected_nics", "nic_names"}:
        body["nics"] = nics(current, wanted)
    if wanted.keys() & {"volumes", "disk_identities"}:
        body["disks"] = [{"volume": volume} for volume in (current | wanted)["volumes"]]
    for option, (devices, _) in BY_POSITION.items():
        for position, entry in enumerate(wanted.get(option, [])):
            body[devices][position] |= entry
    if "iso" in wanted:
        fields["cdroms"] = [given(image=wanted["iso"] or None), *vm.get("cdroms", [])[1:]]
    if wanted.keys() & {"volumes", "iso", "disconnected_nics", *BY_POSITION}:
        # These lists repeat devices that were only read, and must not undo another task's change.
        fields["revision"] = vm["revision"]
    return body


def nics(current: Json, wanted: Json) -> list[Json]:
    entries = [{"network": network} for network in (current | wanted)["networks"]]
    positions = wanted.get("disconnected_nics")
    if positions is not None:
        for position, entry in enumerate(entries):
            entry["disconnected"] = position in positions
    return entries


def apply(task: Run, vm: Json, body: Json) -> Json:
    """Sends a `VmApply` and waits for its task. In check mode, it is a dry run."""
    target = path("vms", vm["id"], "apply")
    reply = task.api.request("POST", target, body | {"dry_run": task.check_mode})
    # The reply to a repeated request has the task, but not the changes.
    task.changed |= bool(reply["changes"] or reply.get("task"))
    task.api.wait(reply.get("task"))
    return reply
