"""Applies a seeded sequence of configurations and outside changes.

After each apply, the cluster matches the configuration in order, the next plan is empty, and no
volume is gone that the plan did not name. LQX_TERRAFORM_SEED and LQX_TERRAFORM_STEPS select another
sequence. Runs of OpenTofu take most of the time, so each step changes several VMs.
"""

import json
import os
import random
from collections import Counter
from dataclasses import dataclass, field

from test_terraform import Workspace

SEED = int(os.environ.get("LQX_TERRAFORM_SEED", "1"))
STEPS = int(os.environ.get("LQX_TERRAFORM_STEPS", "6"))
NETWORKS = ["a", "b", "c"]
VOLUMES_PER_VM = 3


def reference(kind, name):
    return f"${{limiquantix_{kind}.{name}.id}}"


@dataclass
class Machine:
    """The configuration of one VM and of the volumes that only it uses."""

    number: int
    origin: str
    vcpus: int = 1
    power: str = "running"
    disks: list = field(default_factory=list)
    read_only: set = field(default_factory=set)
    nics: list = field(default_factory=list)
    static: set = field(default_factory=set)

    @property
    def name(self):
        return f"vm{self.number}"

    @property
    def volumes(self):
        return [f"{self.name}-data{it}" for it in range(VOLUMES_PER_VM)]

    @property
    def stranger(self):
        """A volume that Terraform does not manage."""
        return f"{self.name}-stranger"

    def address(self, network):
        is_static = network in self.static
        return f"10.{NETWORKS.index(network)}.0.{10 + self.number}/24" if is_static else None

    def change(self, rng):
        if rng.random() < 0.7:
            self.disks = rng.sample(self.volumes, rng.randint(0, VOLUMES_PER_VM))
            self.read_only = {it for it in self.disks if rng.random() < 0.25}
        if rng.random() < 0.7:
            self.nics = rng.sample(NETWORKS, rng.randint(0, len(NETWORKS)))
        if rng.random() < 0.3:
            self.static = {it for it in NETWORKS if rng.random() < 0.7}
        if rng.random() < 0.3:
            self.vcpus = rng.randint(1, 3)
        if rng.random() < 0.3:
            self.power = rng.choice(["running", "running", "stopped"])

    def resource(self):
        disks = [(reference("volume", it), it in self.read_only) for it in self.disks]
        origins = {
            "image": {"boot_disk": {"image_id": reference("image", "base")}},
            "template": {"template_id": "${data.limiquantix_template.debian.id}"},
            "nothing": {},
        }
        return origins[self.origin] | {
            "name": self.name,
            "vcpus": self.vcpus,
            "vcpus_max": 4,
            "memory_mib": 64,
            "power": self.power,
            "allow_restart": True,
            "disks": [{"volume_id": id, "read_only": read_only} for id, read_only in disks],
            "nics": [{"network_id": reference("network", it)} for it in self.nics],
            "cloud_init": {"interfaces": [{"address": self.address(it)} for it in self.nics]},
        }


class Sequence:
    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        origins = ["image", "template", "nothing"] * 2
        self.machines = [Machine(n, it, static=set(NETWORKS)) for n, it in enumerate(origins)]
        self.vlan, self.disturbances = 100, Counter()
        for machine in self.machines:
            cluster.run(f"lqx volume create {machine.stranger} --size 1M")
        self.workspace = Workspace(cluster, "")
        # The MAC addresses of each VM by network, and its boot volume, as of the last apply.
        self.macs, self.boot = {}, {}

    def listed(self, noun):
        return {it["name"]: it for it in json.loads(self.cluster.run(f"lqx {noun} list -o json"))}

    def write(self):
        volumes = [it for machine in self.machines for it in machine.volumes]
        uplink = {"uplink": {"name": "eth0"}}
        networks = {it: {"name": it, "vlan": 10 + n} | uplink for n, it in enumerate(NETWORKS)}
        networks["spare"] = {"name": "spare", "vlan": self.vlan} | uplink
        template = {"name": "debian", "depends_on": ["limiquantix_network.spare"]}
        resources = {
            "limiquantix_image": {"base": {"name": "base", "kind": "disk", "path": "debian.qcow2"}},
            "limiquantix_network": networks,
            "limiquantix_volume": {it: {"name": it, "size_mib": 1} for it in volumes},
            "limiquantix_vm": {it.name: it.resource() for it in self.machines},
        }
        config = {"data": {"limiquantix_template": {"debian": template}}, "resource": resources}
        (self.cluster.home / "sequence.tf.json").write_text(json.dumps(config, indent=1))

    def disturb(self, machine, vm):
        """Changes a VM or its state outside the configuration, and returns the kind of change."""
        name, rng = machine.name, self.rng
        lqx = f"lqx vm disk {{}} {name} {{}}".format
        choices = {
            "nothing": "",
            "power": "",
            "stranger": lqx("attach", machine.stranger),
            "vcpus": f"lqx vm set {name} --vcpus 4",
            "nic": f"lqx vm nic add {name} spare",
            "forget": "",
            "replace": "",
            "delete": f"lqx vm delete {name}",
        }
        if vm["disks"]:
            volume = vm["disks"][0]["volume"]
            choices["rotate"] = f"{lqx('detach', volume)}; {lqx('attach', volume)}"
        if machine.disks:
            volume = rng.choice(machine.disks)
            choices["lose"] = f"{lqx('detach', volume)}; lqx volume delete {volume}"
        if vm["nics"]:
            choices["unplug"] = f"lqx vm nic remove {name} {vm['nics'][0]['mac']}"
        # The rarest kind comes first, so that a short sequence has them all.
        kind = min(choices, key=lambda it: (self.disturbances[it], rng.random()))
        self.disturbances[kind] += 1
        print(f"  outside: {name}: {kind}")
        if kind == "forget":
            self.workspace.forget(f"vm.{name}")
            block = f'import {{\nto = limiquantix_vm.{name}\nid = "{name}"\n}}\n'
            self.workspace.write(self.workspace.config + block)
        elif kind not in ("nothing", "replace"):
            power_off = f"lqx vm power-off {name}\n" if vm["phase"] == "running" else ""
            self.cluster.run(power_off + choices[kind])
        if kind in ("delete", "replace", "unplug"):
            del self.macs[name]
        return kind

    def step(self, vms):
        self.workspace.write("")
        kinds = {it.name: self.disturb(it, vms[it.name]) for it in self.machines if vms}
        for machine in self.machines:
            # An import takes the first disk for the boot disk, unless `disks` lists it.
            if (kinds.get(machine.name), machine.origin) != ("forget", "nothing"):
                machine.change(self.rng)
            print(f"  {machine}")
        # Both make IDs unknown in the plan.
        if vms and self.rng.random() < 0.3:
            print("  outside: the image is deleted")
            self.cluster.run("lqx image delete base")
        if self.rng.random() < 0.3:
            self.vlan += 1
        self.write()

        before = self.listed("volume")
        replaced = [name for name, kind in kinds.items() if kind == "replace"]
        options = " ".join(f"-replace limiquantix_vm.{name}" for name in replaced)
        actions = self.workspace.report(f"apply {options}")[0]
        destroyed = {address for address, it in actions.items() if it in ("delete", "replace")}
        assert destroyed == {f"vm.{name}" for name in replaced}, actions
        volumes, vms = self.listed("volume"), self.listed("vm")
        gone = {it["id"] for it in before.values()} - {it["id"] for it in volumes.values()}
        assert gone == {volume for name in replaced for volume, _ in self.boot[name]}
        self.boot = {k: v for k, v in self.boot.items() if kinds[k] not in ("delete", "replace")}
        networks = self.listed("network")
        for machine in self.machines:
            self.check(machine, vms[machine.name], volumes, networks)
        assert self.workspace.report("plan")[0] == {}
        return vms

    def check(self, machine, vm, volumes, networks):
        disks = [(it["volume"], it["read_only"]) for it in vm["disks"]]
        boot = disks[: machine.origin != "nothing"]
        assert self.boot.setdefault(machine.name, boot) == boot, machine
        wanted = [(volumes[it]["id"], it in machine.read_only) for it in machine.disks]
        assert disks[len(boot) :] == wanted, machine
        assert (vm["vcpus"], vm["phase"]) == (machine.vcpus, machine.power), machine

        wanted = [networks[it]["id"] for it in machine.nics]
        assert [it["network"] for it in vm["nics"]] == wanted, machine
        addresses = [it.get("address") for it in vm["cloud_init"]["interfaces"]]
        addresses += [None] * (len(machine.nics) - len(addresses))
        assert addresses == [machine.address(it) for it in machine.nics], machine
        macs = {network: it["mac"] for network, it in zip(machine.nics, vm["nics"], strict=True)}
        earlier = self.macs.get(machine.name, {})
        assert all(earlier.get(network, mac) == mac for network, mac in macs.items()), machine
        self.macs[machine.name] = macs

    def destroy(self):
        """Only the managed volumes and the VMs' present boot disks are deleted."""
        named = {volume for boot in self.boot.values() for volume, _ in boot}
        managed = {it for machine in self.machines for it in machine.volumes}
        others = {k for k, v in self.listed("volume").items() if v["id"] not in named} - managed
        self.workspace.report("destroy")
        assert (set(self.listed("volume")), self.listed("vm")) == (others, {})


def test_the_cluster_follows_every_configuration(start_cluster):
    cluster = start_cluster()
    cluster.add_pool_and_template()
    sequence, vms = Sequence(cluster, random.Random(SEED)), {}
    for step in range(STEPS):
        print(f"seed {SEED}, step {step}")
        vms = sequence.step(vms)
    sequence.destroy()
