"""Lists a cluster's VMs as inventory hosts."""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from ansible.constants import LOCALHOST
from ansible.errors import AnsibleError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var

from ..module_utils.api import Api, ApiError, Json
from ..module_utils.power import STATES, power_of
from ..module_utils.projects import DEFAULT_PROJECT

DOCUMENTATION = """
name: vms
short_description: The VMs of a limiquantix cluster
description:
  - Reads a file whose name ends in C(limiquantix.yml) or C(limiquantix.yaml).
  - A host is named after its VM. Outside the default or selected project, it is C(VM.PROJECT).
  - A VM whose name is C(localhost), a group's or an older VM's is listed under its ID.
  - Hosts are in the groups C(project_NAME), C(tag_NAME), C(host_NAME) and C(power_STATE).
  - C(ansible_host) is the VM's first address, and C(lqx_vm) is the VM as the API reports it.
author: The limiquantix maintainers
extends_documentation_fragment: constructed
options:
  plugin:
    description: The name of this plugin.
    required: true
    choices: [limiquantix.cluster.vms]
  address:
    description: The cluster's address, or a host's.
    type: str
    required: true
    env: [{name: LQX_ADDRESS}]
  token:
    description: An API token.
    type: str
    required: true
    env: [{name: LQX_TOKEN}]
  fingerprint:
    description: The fingerprint of the cluster's CA.
    type: str
    required: true
    env: [{name: LQX_FINGERPRINT}]
  project:
    description: List only this project's VMs.
    type: str
    env: [{name: LQX_PROJECT}]
"""

EXAMPLES = """
plugin: limiquantix.cluster.vms
keyed_groups:
  - {key: "lqx_vm.os | default('generic')", prefix: os}
"""

# The names that mean something in every inventory.
SPECIAL = {"all", "ungrouped", *LOCALHOST}
POWER_STATES = {*STATES.values(), "stopped", "unknown"}


def names(api: Api, kind: str) -> dict[str, str]:
    """Maps IDs to names. A member of a project may not list the hosts."""
    try:
        return {item["id"]: item["name"] for item in api.get(kind)["items"]}
    except ApiError as error:
        if error.code == "forbidden":
            return {}
        raise


def usable(addresses: list[str]) -> list[str]:
    """The addresses that can lead to the guest, IPv4 first. The guest chooses some of them."""
    parsed = []
    for text in addresses:
        try:
            address = ipaddress.ip_interface(text).ip
        except ValueError:
            continue
        parsed.append(getattr(address, "ipv4_mapped", None) or address)
    parsed = [it for it in parsed if not (it.is_loopback or it.is_link_local or it.is_unspecified)]
    return [str(it) for it in sorted(parsed, key=lambda it: it.version) if "%" not in str(it)]


class InventoryModule(BaseInventoryPlugin, Constructable):  # type: ignore[misc]
    NAME = "limiquantix.cluster.vms"

    def verify_file(self, path: str) -> bool:
        return bool(super().verify_file(path)) and path.endswith(
            ("limiquantix.yml", "limiquantix.yaml")
        )

    def parse(self, inventory: Any, loader: Any, path: str, cache: bool = True) -> None:
        super().parse(inventory, loader, path, cache)
        self._read_config_data(path)
        # The original names behind each group's name.
        self._origins: dict[str, set[str]] = {}
        try:
            api = Api(*map(self.get_option, ("address", "token", "fingerprint", "project")))
            vms = api.get("vms")["items"]
            projects, hosts = names(api, "projects"), names(api, "hosts")
            usage = {item["vm"]: item for item in api.get("vm-usage")["items"]}
        except ApiError as error:
            raise AnsibleError(f"could not list the VMs: {error}") from None
        # A host with a group's name would set the group's variables, or stand in for an empty one.
        labels = {"project": projects.values(), "host": hosts.values(), "power": POWER_STATES}
        taken = {self._group(prefix, it) for prefix in labels for it in labels[prefix]}
        taken |= {self._group("tag", tag) for vm in vms for tag in vm.get("tags", [])}
        taken |= {self._group("project", projects.get(vm["project"], vm["project"])) for vm in vms}
        taken |= {self._sanitize_group_name(name) for name in self.get_option("groups")}
        # The older VM keeps a name that two VMs would get.
        for vm in sorted(vms, key=lambda vm: vm["created_at"]):
            project = projects.get(vm["project"], vm["project"])
            plain = vm["project"] == DEFAULT_PROJECT or self.get_option("project")
            name = vm["name"] if plain else f"{vm['name']}.{project}"
            if name in taken or name in self.inventory.groups or name.lower() in LOCALHOST:
                self.display.warning(f"The name {name} is taken; the VM is listed as {vm['id']}.")
                name = vm["id"]
            taken.add(name)
            addresses = usable(usage.get(vm["id"], {}).get("addresses", []))
            self._add(name, vm, project, hosts.get(vm["host"]), addresses)
        for group, origins in self._origins.items():
            if len(origins) > 1 and group in self.inventory.groups:
                merged = ", ".join(map(repr, sorted(origins)))
                self.display.warning(
                    f"The group {group} merges {merged}; a play for it reaches the VMs of each."
                )

    def _group(self, prefix: str, label: str) -> str:
        name = f"{prefix}_{label}"
        group = re.sub(r"\W", "_", name.lower())
        self._origins.setdefault(group, set()).add(name)
        return group

    def _sanitize_group_name(self, name: str) -> str:
        """Keeps a tag from giving a special name to a keyed group that has no prefix."""
        parents = [keyed.get("parent_group") for keyed in self.get_option("keyed_groups")]
        is_configured = name in parents or name in self.get_option("groups")
        safe = str(super()._sanitize_group_name(name))
        group = f"_{safe}" if safe in SPECIAL and not is_configured else safe
        self._origins.setdefault(group, set()).add(name)
        return group

    def _add(
        self, name: str, vm: Json, project: str, host: str | None, addresses: list[str]
    ) -> None:
        self.inventory.add_host(name)
        power = "unknown" if vm.get("host_unreachable") else power_of(vm)
        labels = [("project", project), ("host", host), ("power", power)]
        for prefix, label in labels + [("tag", tag) for tag in vm.get("tags", [])]:
            if label is not None:
                self.inventory.add_child(self.inventory.add_group(self._group(prefix, label)), name)
        variables: Json = {"lqx_vm": vm, "lqx_project": project, "lqx_host": host}
        variables["lqx_addresses"] = addresses
        if addresses:
            variables["ansible_host"] = addresses[0]
        # Users write the notes and names, which must never be evaluated as templates.
        variables = wrap_var(variables)
        for key, value in variables.items():
            self.inventory.set_variable(name, key, value)
        strict = self.get_option("strict")
        self._set_composite_vars(self.get_option("compose"), variables, name, strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, name, strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, name, strict)
