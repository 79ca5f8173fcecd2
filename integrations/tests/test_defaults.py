"""Every client creates the same objects from a request without optional fields."""

import importlib

from conftest import REPOSITORY
from test_terraform import Workspace

TERRAFORM = """
data "limiquantix_backup_target" "vault" { name = "vault" }

resource "limiquantix_vm" "it" {
  name       = "terraform"
  vcpus      = 1
  memory_mib = 64
  boot_disk  = { size_mib = 8 }
}

resource "limiquantix_volume" "it" {
  name     = "terraform"
  size_mib = 8
}

resource "limiquantix_network" "it" {
  name     = "terraform"
  isolated = { subnet = "10.3.0.0/24" }
}

resource "limiquantix_backup_schedule" "it" {
  name      = "terraform"
  target_id = data.limiquantix_backup_target.vault.id
  vm_ids    = [limiquantix_vm.it.id]
  daily     = { hour = 2 }
}
"""
PLAYBOOK = """
- hosts: localhost
  gather_facts: false
  tasks:
    - limiquantix.cluster.vm: {name: ansible, vcpus: 1, memory: 64M, disk_size: 8M}
    - limiquantix.cluster.volume: {name: ansible, size: 8M}
    - limiquantix.cluster.network: {name: ansible, subnet: 10.4.0.0/24}
"""
LQX = """
lqx vm create lqx --memory 64M --disk-size 8M
lqx volume create lqx --size 8M
lqx network create lqx --subnet 10.2.0.0/24
TZ=UTC lqx backup schedule create lqx --vms lqx --at 02:00
echo 'a long password' | lqx user create lqx --password-stdin
"""
# Identities, placement and observations. Every other field must agree, including future ones.
INDIVIDUAL = {"id", "name", "uuid", "revision", "created_at", "host", "subnet", "vms"}
INDIVIDUAL |= {"volume", "attached_to", "created_for", "used_bytes", "storage", "selected_vms"}
INDIVIDUAL |= {"why_not", "next_run_at"}


def create_with_the_api(api):
    def create(collection, **fields):
        reply = api.request("POST", f"/{collection}", {"name": "api"} | fields)
        api.wait(reply.get("task"))

    create("volumes", size=8)
    create("volumes", name="api-boot", size=8)
    create("vms", vcpus=1, memory=64, boot={"firmware": {}}, disks=[{"volume": "api-boot"}])
    create("networks", kind={"isolated": {"subnet": "10.1.0.0/24"}})
    timing = {"daily": {"hour": 2, "minute": 0}}
    create("backup-schedules", target="vault", vms=["api"], timing=timing)
    create("users", password="a long password")


def comparable(value):
    if isinstance(value, dict):
        return {key: comparable(it) for key, it in value.items() if key not in INDIVIDUAL}
    return [comparable(it) for it in value] if isinstance(value, list) else value


def test_all_clients_get_the_same_defaults(start_cluster, monkeypatch):
    cluster = start_cluster()
    cluster.run("lqx pool create nas --nfs 127.0.0.1:/vms")
    cluster.run(
        "echo 'a long passphrase' | lqx backup target add vault --nfs 127.0.0.1:/vault"
        " --passphrase-stdin"
    )
    monkeypatch.syspath_prepend(REPOSITORY / "integrations/ansible")
    login = [cluster.env[f"LQX_{it}"] for it in ("ADDRESS", "TOKEN", "FINGERPRINT")]
    api = importlib.import_module("plugins.module_utils.api").Api(*login)

    create_with_the_api(api)
    cluster.run(LQX)
    # This also checks that a second plan is empty.
    workspace = Workspace(cluster, TERRAFORM)
    workspace.apply()
    cluster.install("ansible.md")
    (cluster.home / "site.yml").write_text(PLAYBOOK)
    assert "changed=3" in cluster.run("ansible-playbook site.yml")
    assert "changed=0" in cluster.run("ansible-playbook site.yml")

    # Only Terraform starts a new VM.
    for name in ["api", "lqx", "ansible"]:
        cluster.run(f"lqx vm start {name}")

    def objects(name, kinds):
        found = {kind: api.get(kind, name) for kind in kinds}
        found["boot disk"] = api.get("volumes", found["vms"]["disks"][0]["volume"])
        return {kind: comparable(it) for kind, it in found.items()}

    kinds = ["vms", "volumes", "networks", "backup-schedules", "users"]
    expected = objects("api", kinds)
    pool = cluster.show("pool", "nas")["id"]
    assert expected["volumes"]["pool"] == expected["boot disk"]["pool"] == pool
    assert expected["users"]["role"] == "none"
    # Terraform has no users, and Ansible no schedules either.
    for client, count in [("lqx", 5), ("terraform", 4), ("ansible", 3)]:
        for kind, found in objects(client, kinds[:count]).items():
            if (client, kind) == ("lqx", "backup-schedules"):
                # Only the client knows its time zone.
                assert found["spec"].pop("time_zone") == "UTC"
            assert found == expected[kind], f"{kind} of {client}"
