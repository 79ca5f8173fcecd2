"""The provider from the release archive, under OpenTofu."""

import json
import os
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

HEADER = """terraform {
  required_providers {
    limiquantix = { source = "limiquantix.local/limiquantix/limiquantix" }
  }
}
"""


def address(resource):
    return f"{resource['type'].removeprefix('limiquantix_')}.{resource['name']}"


class Workspace:
    def __init__(self, cluster, config):
        self.cluster = cluster
        cluster.install("terraform.md")
        cluster.env |= {"TF_CLI_ARGS": "-no-color", "TF_INPUT": "0"}
        self.write(config)
        cluster.run("tofu init")

    def write(self, config):
        self.config = config
        header = "" if "required_providers" in config else HEADER
        (self.cluster.home / "main.tf").write_text(header + config)

    def edit(self, *pairs):
        for old, new in zip(pairs[::2], pairs[1::2], strict=True):
            assert old in self.config, old
            self.write(self.config.replace(old, new))

    def plan(self):
        """The planned actions by address. Resources without a change are left out."""
        self.cluster.run("tofu plan -out plan")
        changes = json.loads(self.cluster.run("tofu show -json plan")).get("resource_changes", [])
        actions = {it["address"]: "+".join(it["change"]["actions"]) for it in changes}
        return {
            k.removeprefix("limiquantix_"): v
            for k, v in actions.items()
            if v not in ("no-op", "read")
        }

    def apply(self, expected=None):
        """Applies the expected plan, after which the next plan must be empty."""
        planned = self.plan()
        assert expected is None or planned == expected, self.cluster.run("tofu show plan")
        self.cluster.run("tofu apply plan")
        assert self.plan() == {}, self.cluster.run("tofu show plan")

    def refusal(self, command):
        return " ".join(self.cluster.run(f"tofu {command}", status=1).split())

    def report(self, command, status=0):
        """Plans, applies or destroys with one run. Returns the planned actions and the messages."""
        verb, _, options = command.partition(" ")
        approval = "" if verb == "plan" else "-auto-approve"
        output = self.cluster.run(f"tofu {verb} -json {approval} {options}", status=status)
        events = [json.loads(line) for line in output.splitlines()]
        changes = [it["change"] for it in events if it["type"] == "planned_change"]
        actions = {it["resource"]["addr"]: it["action"] for it in changes if it["action"] != "read"}
        notes = [it for it in events if it["type"] == "diagnostic"]
        messages = "\n".join(f"{it['@message']} {it['diagnostic']['detail']}" for it in notes)
        return {k.removeprefix("limiquantix_"): v for k, v in actions.items()}, messages

    def state(self):
        """The attributes of each resource without `count`, by address."""
        state = json.loads((self.cluster.home / "terraform.tfstate").read_text())
        managed = [it for it in state["resources"] if it["mode"] == "managed" and it["instances"]]
        return {address(it): it["instances"][0]["attributes"] for it in managed}

    def forget(self, *addresses):
        """Does what `tofu state rm` does, without the time of a run."""
        path = self.cluster.home / "terraform.tfstate"
        state = json.loads(path.read_text())
        state["resources"] = [it for it in state["resources"] if address(it) not in addresses]
        path.write_text(json.dumps(state))

    def destroy(self):
        self.cluster.run("tofu destroy -auto-approve")


@pytest.fixture
def cluster(start_cluster):
    cluster = start_cluster(hosts=2)
    cluster.add_pool_and_template()
    return cluster


def test_the_manual(cluster):
    workspace = Workspace(cluster, cluster.examples("terraform.md", "hcl")[0])
    workspace.apply()
    assert cluster.run("tofu output -raw address").startswith("198.18.")
    vm = cluster.show("vm", "web")
    assert (vm["phase"], vm["tags"], len(vm["disks"])) == ("running", ["env:prod"], 2)

    # Only a new image replaces the boot disk, and the plan says so.
    cluster.run("mv debian.qcow2 moved.qcow2")
    workspace.edit('"debian.qcow2"', '"moved.qcow2"')
    workspace.apply({"image.debian": "update"})
    cluster.run("qemu-img resize -q moved.qcow2 16M")
    assert workspace.plan() == {"image.debian": "delete+create", "vm.web": "delete+create"}
    assert "deletes its boot disk" in cluster.run("tofu plan")
    workspace.destroy()
    assert cluster.names("vm") == cluster.names("volume") == cluster.names("network") == []


def test_every_resource_is_created_repaired_updated_and_imported(cluster):
    (cluster.home / "passphrase").write_text("a long enough passphrase")
    cluster.run(
        "lqx backup target add vault --nfs 127.0.0.1:/backups --passphrase-stdin <passphrase"
    )
    (cluster.home / "install.iso").write_bytes(bytes(32768) + b"\x01CD001\x01".ljust(4096, b"\0"))
    workspace = Workspace(cluster, (Path(__file__).parent / "everything.tf").read_text())
    shown = cluster.run("tofu plan")
    assert "hush" not in shown and "(sensitive value)" in shown
    workspace.apply()
    db, disks = cluster.show("vm", "db"), cluster.names("volume")
    assert db["cloud_init"]["has_user_data"] and db["nics"][1]["security"]["groups"]
    clone = cluster.show("vm", "clone")
    assert clone["memory"] == 512
    assert clone["cloud_init"]["interfaces"][0]["ipv6_address"] == "2001:db8::10/64"
    assert cluster.show("vm", "setup")["phase"] == "stopped"

    # Drift
    cluster.run("lqx vm set db --notes changed; lqx vm power-off clone; lqx network delete spare")
    workspace.apply({"vm.db": "update", "vm.clone": "update", "network.spare": "create"})
    assert cluster.show("vm", "db")["notes"] == "primary"
    assert cluster.show("vm", "clone")["phase"] == "running"

    # Changes in place, under a running guest
    cluster.run("lqx backup schedule set nightly --boot-test=yes --boot-test-timeout 90")
    workspace.edit(
        *('"db"\n', '"database"\n', "memory_mib     = 256", "memory_mib     = 512"),
        *("vcpus          = 1", "vcpus          = 2", "size_mib = 16", "size_mib = 32"),
        *("vlan   = 20", "vlan   = 30", '"80, 443"', '"22"', "quota_vcpus = 8", "quota_vcpus = 9"),
        *(
            "hour = 2",
            "hour = 3",
            "cpu_shares = 2000",
            "cpu_shares = 3000",
            '"fast"\n',
            '"quick"\n',
        ),
        *("    # another NIC\n", "    { network_id = limiquantix_network.spare.id },\n"),
    )
    assert set(workspace.plan().values()) == {"update"}
    workspace.apply()
    vm = cluster.show("vm", "database")
    assert (vm["id"], vm["generation"]) == (db["id"], db["generation"])
    assert (vm["memory"], vm["vcpus"], vm["nics"][:2], len(vm["nics"])) == (512, 2, db["nics"], 3)
    assert cluster.show("volume", "data")["size"] == cluster.show("volume", "db-boot")["size"] == 32
    assert cluster.show("network", "lan")["options"]["vlan"] == 30
    nightly = cluster.show("backup schedule", "nightly")["spec"]
    assert nightly["timing"]["daily"]["hour"] == 3
    assert (nightly["boot_test"], nightly["boot_test_seconds"]) == (True, 90)

    # The plan announces refusals.
    workspace.edit("size_mib = 32", "size_mib = 16")
    assert "cannot shrink" in workspace.report("plan")[1]
    workspace.edit("size_mib = 16", "size_mib = 32", "tpm            = false", "tpm = true")
    assert "must be shut down to change `tpm`" in workspace.report("plan")[1]
    workspace.edit("tpm = true", "tpm = true\nallow_restart = true")
    workspace.edit("    { network_id = limiquantix_network.lan.id },\n", "")
    workspace.apply({"vm.db": "update"})
    changed = cluster.show("vm", "database")
    assert (changed["tpm"], changed["phase"], changed["nics"]) == (True, "running", vm["nics"][1:])

    # A migration, and a move of a disk
    host = next(
        it for it in ["dev-1", "dev-2"] if cluster.show("host", it)["id"] != changed["host"]
    )
    workspace.edit("tpm = true", f'tpm = true\nhost_id = "{cluster.show("host", host)["id"]}"')
    workspace.edit(
        "size_mib = 32, pool_id = data.limiquantix_pool.nas.id",
        "size_mib = 32, pool_id = limiquantix_pool.fast.id",
    )
    workspace.apply({"vm.db": "update"})
    assert cluster.show("vm", "database")["host"] == cluster.show("host", host)["id"]
    assert cluster.show("volume", "db-boot")["pool"] == cluster.show("pool", "quick")["id"]

    # Import. Only what the API cannot report is planned again.
    state = json.loads((cluster.home / "terraform.tfstate").read_text())
    (cluster.home / "terraform.tfstate").unlink()
    managed = [it for it in state["resources"] if it["mode"] == "managed"]
    ids = {f"{it['type']}.{it['name']}": it["instances"][0]["attributes"]["id"] for it in managed}
    imports = [f'import {{\nto = {to}\nid = "{id}"\n}}\n' for to, id in ids.items()]
    (cluster.home / "imports.tf").write_text("".join(imports))
    planned = workspace.plan()
    assert set(planned.values()) == {"update"}, cluster.run("tofu show plan")
    assert planned.keys() <= {"vm.db", "vm.clone", "image.iso", "pool.ceph", "volume.data"}
    workspace.apply()
    (cluster.home / "imports.tf").unlink()
    assert cluster.names("volume") == disks

    workspace.destroy()
    assert cluster.names("vm") == cluster.names("volume") == cluster.names("network") == []
    assert cluster.names("pool") == ["nas"]


def test_an_interrupted_apply_loses_nothing(cluster):
    # The download never starts, so the apply is still running when it is interrupted.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        image = f"""resource "limiquantix_image" "slow" {{
            name   = "slow"
            kind   = "iso"
            url    = "http://127.0.0.1:{silent.getsockname()[1]}/slow.iso"
            sha256 = "{"0" * 64}"
        }}
        """
        volume = 'resource "limiquantix_volume" "data" {\nname = "data"\nsize_mib = 8\n}\n'
        workspace = Workspace(cluster, image + volume)

        def interrupt(number):
            command = ["tofu", "apply", "-auto-approve"]
            options = {"cwd": cluster.home, "env": cluster.env, "start_new_session": True}
            apply = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options)
            silent.settimeout(60)
            with silent.accept()[0]:
                assert any("data: Creation complete" in line for line in apply.stdout)
                os.killpg(apply.pid, number)
                apply.communicate(timeout=60)
            assert apply.returncode != 0

        interrupt(signal.SIGINT)
        assert workspace.plan()["image.slow"] == "delete+create"
        workspace.destroy()
        assert (cluster.names("image"), cluster.names("volume")) == (["cloud"], [])

        # A killed run records nothing, and the next one must not take over or destroy its objects.
        interrupt(signal.SIGKILL)
    (cluster.home / "terraform.tfstate").unlink(missing_ok=True)
    workspace.write(volume)
    assert "import the object" in workspace.refusal("apply -auto-approve")
    cluster.run("tofu import limiquantix_volume.data data")
    assert workspace.plan() == {}


def test_failures_name_their_cause_and_leave_nothing_behind(cluster):
    vm = 'resource "limiquantix_vm" "a" {\nname = "a"\nvcpus = 1\nmemory_mib = 1\n%s\n}\n'
    workspace = Workspace(cluster, vm % 'nics = [{ network_id = "lan" }]')
    assert "`network_id` must be an ID" in workspace.refusal("validate")
    workspace.write(vm % "boot_disk = { size_mib = 8 }")
    assert "memory" in workspace.refusal("apply -auto-approve")
    assert cluster.names("volume") == []
    workspace.edit("memory_mib = 1", "memory_mib = 64")

    # An apply waits for a cluster that restarts.
    cluster.stop()
    with subprocess.Popen(
        ["tofu", "apply", "-auto-approve"], cwd=cluster.home, env=cluster.env
    ) as apply:
        time.sleep(3)
        cluster.start()
        assert apply.wait(120) == 0
    assert cluster.names("vm") == ["a"]
    cluster.env["LQX_FINGERPRINT"] = "0" * 64
    assert "not the pinned one" in workspace.refusal("plan")


def test_vms_are_placed_with_their_local_disks(cluster):
    workspace = Workspace(
        cluster,
        """data "limiquantix_template" "debian" { name = "debian" }
        data "limiquantix_host" "all" {
            count = 2
            name  = "dev-${count.index + 1}"
        }
        resource "limiquantix_vm" "db" {
            count      = 2
            name       = "db-${count.index}"
            vcpus      = 1
            memory_mib = 64
            keep_apart = "db"
            boot_disk  = { size_mib = 8, local = true }
        }
        resource "limiquantix_volume" "data" {
            count    = 3
            name     = "data-${count.index}"
            size_mib = 8
            local    = true
            host_id  = data.limiquantix_host.all[1].id
        }
        resource "limiquantix_vm" "web" {
            count       = 3
            name        = "web-${count.index}"
            template_id = data.limiquantix_template.debian.id
            disks       = [{ volume_id = limiquantix_volume.data[count.index].id }]
        }
        """,
    )
    workspace.apply()
    assert cluster.show("vm", "db-0")["host"] != cluster.show("vm", "db-1")["host"]

    # A VM that was deleted elsewhere is created again, and its old disk is left alone.
    cluster.run("lqx vm power-off db-0; lqx vm delete db-0")
    workspace.apply({"vm.db[0]": "create"})
    workspace.destroy()
    assert cluster.names("volume") == ["db-0-boot"]


def test_a_change_that_ends_a_protection_needs_accept_risk(start_cluster):
    cluster = start_cluster(hosts=3)
    cluster.add_pool_and_template()
    workspace = Workspace(
        cluster,
        """data "limiquantix_template" "debian" { name = "debian" }
        data "limiquantix_host" "first" { name = "dev-1" }
        resource "limiquantix_volume" "scratch" {
            count    = 2
            name     = "scratch-${count.index}"
            size_mib = 8
            local    = true
            host_id  = data.limiquantix_host.first.id
        }
        resource "limiquantix_vm" "bound" {
            name        = "bound"
            template_id = data.limiquantix_template.debian.id
            disks       = [{ volume_id = limiquantix_volume.scratch[0].id }]
        }
        resource "limiquantix_vm" "a" {
            name       = "a"
            vcpus      = 1
            memory_mib = 64
            host_id    = data.limiquantix_host.first.id
            boot_disk  = { size_mib = 8 }
            disks      = []
        }
        """,
    )
    # A new VM needs no consent for its local disk.
    workspace.apply()
    assert cluster.show("vm", "bound")["unprotected"]

    config, attached = workspace.config, "= [{ volume_id = limiquantix_volume.scratch[1].id }]"
    for change in [("{ size_mib = 8 }", "{ size_mib = 8, local = true }"), ("= []", attached)]:
        workspace.write(config.replace(*change))
        messages = workspace.report("apply", status=1)[1]
        for prefix in ["Warning: The apply will fail: ", "Error: "]:
            assert prefix + "VM `a` would no longer fail over" in messages
        assert all("set `accept_risk = true`" in it for it in messages.splitlines()), messages
        assert not cluster.show("vm", "a").get("unprotected")

    workspace.edit(attached, f"{attached}\naccept_risk = true")
    assert "Accepted risk: VM `a` would no longer fail over" in workspace.report("apply")[1]
    assert "scratch-1" in cluster.show("vm", "a")["unprotected"]


def test_a_change_that_fails_live_needs_allow_restart(cluster):
    workspace = Workspace(
        cluster,
        """resource "limiquantix_volume" "data" {
            name     = "data"
            size_mib = 8
        }
        resource "limiquantix_vm" "a" {
            name           = "a"
            vcpus          = 1
            memory_mib     = 512
            memory_max_mib = 2560
            allow_restart  = false
            disks          = [{ volume_id = limiquantix_volume.data.id }]
        }
        """,
    )
    workspace.apply()
    workspace.edit("[{ volume_id = limiquantix_volume.data.id }]", "[]")
    assert "Set `allow_restart = true`" in workspace.refusal("apply -auto-approve")
    assert cluster.show("vm", "a")["generation"] == 1
    workspace.edit("= false", "= true")
    workspace.apply({"vm.a": "update"})
    workspace.edit("= 512", "= 256")
    workspace.apply({"vm.a": "update"})
    vm = cluster.show("vm", "a")
    assert (vm["phase"], vm["disks"], vm["memory"]) == ("running", [], 256)


def test_an_apply_does_not_undo_a_restore(cluster):
    (cluster.home / "passphrase").write_text("a long enough passphrase")
    cluster.run(
        "lqx backup target add vault --nfs 127.0.0.1:/backups --passphrase-stdin <passphrase"
    )
    settings = 'name = "a"\nvcpus = 1\nmemory_mib = 64\nboot_disk = { size_mib = 8 }'
    workspace = Workspace(cluster, f'resource "limiquantix_vm" "a" {{\n{settings}\n}}\n')
    workspace.apply()
    cluster.run("lqx backup create a --target vault")
    (backup,) = cluster.names("backup")
    for option in ["", "--delete-replaced"]:
        cluster.run(f"lqx vm power-off a; lqx backup restore {backup} --in-place {option}")
        restored = cluster.show("vm", "a")["disks"]
        # The first attempt stores its refresh, which must not make the second one a replacement.
        for _ in range(2):
            actions, messages = workspace.report("apply", status=1)
            assert actions == {"vm.a": "update"} and "exchanged outside Terraform" in messages
        cluster.run("tofu state rm limiquantix_vm.a; tofu import limiquantix_vm.a a")
        workspace.apply({"vm.a": "update"})
        assert cluster.show("vm", "a")["disks"] == restored


def test_what_the_cluster_implies_is_no_drift(cluster):
    workspace = Workspace(
        cluster,
        """resource "limiquantix_project" "shop" { name = "shop" }
        resource "limiquantix_resource_pool" "shop" {
            name       = "shop"
            project_id = limiquantix_project.shop.id
        }
        resource "limiquantix_network" "lan" {
            name       = "lan"
            project_id = limiquantix_project.shop.id
            uplink     = { name = "eth0" }
        }
        resource "limiquantix_vm" "a" {
            name       = "a"
            project_id = limiquantix_resource_pool.shop.project_id
            vcpus      = 1
            memory_mib = 64
            nics       = [for n in range(2) : { network_id = limiquantix_network.lan.id }]
            cloud_init = { interfaces = [{ address = "192.0.2.10/24" }, {}] }
        }
        """,
    )
    workspace.apply()
    vm = json.loads(cluster.run("lqx --project shop vm show a -o json"))
    assert vm["resource_pool"] and len(vm["cloud_init"]["interfaces"]) == 1


def test_figures_of_a_plan_over_500_vms(start_cluster):
    cluster = start_cluster(vms=500)
    workspace = Workspace(
        cluster,
        """locals { names = toset([for n in range(500) : format("vm-%05d", n)]) }
        resource "limiquantix_vm" "all" {
            for_each   = local.names
            name       = each.key
            vcpus      = 1
            memory_mib = 512
            power      = "stopped"
        }
        """,
    )
    imports = (
        "import {\nfor_each = local.names\nto = limiquantix_vm.all[each.key]\nid = each.key\n}"
    )
    (cluster.home / "imports.tf").write_text(imports)
    cluster.run("tofu apply -auto-approve")
    (cluster.home / "imports.tf").unlink()
    for _ in range(3):
        started = time.monotonic()
        cluster.run("tofu plan -detailed-exitcode")
        print(f"plan over 500 VMs: {time.monotonic() - started:.1f} s")
    assert workspace.plan() == {}
