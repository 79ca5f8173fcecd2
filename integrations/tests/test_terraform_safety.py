"""Cases in which a provider could lose data, or report something other than the cluster has.

The tests share one cluster. Each has its own state and its own names.
"""

import json

import pytest
from conftest import Cluster
from test_terraform import Workspace

ISO = bytes(32768) + b"\x01CD001\x01".ljust(4096, b"\0")


@pytest.fixture(scope="module")
def shared(tmp_path_factory, release):
    cluster = Cluster(tmp_path_factory.mktemp("home"), release, hosts=1, vms=0)
    try:
        cluster.add_pool_and_template()
        cluster.run(
            "lqx network create a --uplink eth0 --vlan 10\n"
            "lqx network create b --uplink eth0 --vlan 11"
        )
        yield Workspace(cluster, "")
    finally:
        cluster.stop()


@pytest.fixture
def workspace(shared):
    (shared.cluster.home / "terraform.tfstate").unlink(missing_ok=True)
    env = dict(shared.cluster.env)
    yield shared
    shared.cluster.env = env


@pytest.fixture
def cluster(workspace):
    return workspace.cluster


def network(name):
    return f'data "limiquantix_network" "{name}" {{ name = "{name}" }}\n'


def volume(name, more="size_mib = 8"):
    return f'resource "limiquantix_volume" "{name}" {{\nname = "{name}"\n{more}\n}}\n'


def vm(name, *more):
    lines = "\n".join([f'name = "{name}"', "vcpus = 1", "memory_mib = 64", *more])
    return f'resource "limiquantix_vm" "{name}" {{\n{lines}\n}}\n'


def disks(*names):
    entries = [f"{{ volume_id = limiquantix_volume.{it}.id }}" for it in names]
    return f"disks = [{', '.join(entries)}]"


def is_announced_and_refused(messages, text):
    prefixes = ["Warning: The apply will fail: ", "Error: "]
    return all(prefix + text in messages for prefix in prefixes)


def test_an_import_takes_over_exactly_the_disks_that_came_with_the_vm(workspace, cluster):
    cluster.run(
        "lqx volume create first --size 8M; lqx volume create second --size 8M\n"
        "lqx vm create source --memory 64M --disk first --disk second\n"
        "lqx template create pair --from-vm source\n"
        "lqx vm create plain --memory 64M --disk-size 8M\n"
        "lqx volume create older --size 8M\n"
        "lqx vm create legacy --vcpus 1 --memory 64M --disk older"
    )
    workspace.write(
        network("a")
        + 'data "limiquantix_template" "pair" { name = "pair" }\n'
        + vm(
            "twin",
            "template_id = data.limiquantix_template.pair.id",
            'nics = [{ network_id = data.limiquantix_network.a.id, mac = "02-00-00-00-00-AB" }]',
            'cloud_init = { ssh_keys = [file("id_ed25519.pub")], interfaces = [{}] }',
        )
        + """resource "limiquantix_security_group" "web" {
            name  = "web"
            rules = [{ direction = "ingress", protocol = "tcp", ports = "80, 443" }]
        }
        """
    )
    workspace.report("apply")
    twin = cluster.show("vm", "twin")
    workspace.forget("vm.twin", "security_group.web")
    workspace.write(
        workspace.config
        + volume("plain-disk0", "size_mib = 8\nlifecycle { prevent_destroy = true }")
        + vm("plain", disks("plain-disk0"))
        + vm("legacy", 'power = "stopped"')
    )

    # Other spellings and the second disk are no change.
    cluster.run("tofu import limiquantix_vm.plain plain")
    imported = ["vm.twin", "vm.legacy", "volume.plain-disk0", "security_group.web"]
    for it in imported:
        block = f'import {{\nto = limiquantix_{it}\nid = "{it.split(".")[1]}"\n}}\n'
        workspace.write(workspace.config + block)
    actions, messages = workspace.report("apply -exclude limiquantix_vm.plain")
    assert actions == dict.fromkeys(imported, "import")
    assert "host keys" not in messages
    assert cluster.show("vm", "twin")["disks"] == twin["disks"] and len(twin["disks"]) == 2

    # A volume resource stays although it was created for its VM, and so does an independent volume.
    before = {it["id"] for it in json.loads(cluster.run("lqx volume list -o json"))}
    targets = " ".join(f"-target limiquantix_vm.{it}" for it in ["plain", "legacy", "twin"])
    assert 'Volume "older" is kept' in workspace.report(f"destroy {targets}")[1]
    after = {it["id"] for it in json.loads(cluster.run("lqx volume list -o json"))}
    assert before - after == {it["volume"] for it in twin["disks"]}


def test_devices_keep_their_order_and_their_addresses(workspace, cluster):
    nic = "{{ network_id = data.limiquantix_network.{}.id }}".format
    first, second = '{ address = "192.0.2.10/24" }', '{ address = "198.51.100.10/24" }'
    workspace.write(
        network("a")
        + network("b")
        + "".join(map(volume, ["os1", "os2", "home"]))
        + vm(
            "ordered",
            disks("os1", "home"),
            f"nics = [{nic('a')}]",
            f"cloud_init = {{ interfaces = [{first}] }}",
            "allow_restart = false",
        )
    )
    workspace.report("apply")
    before = cluster.show("vm", "ordered")
    workspace.edit(disks("os1", "home"), disks("os2", "home"))
    workspace.edit(nic("a"), f"{nic('b')}, {nic('a')}", first, f"{second}, {first}")
    messages = workspace.report("apply", status=1)[1]
    assert "The apply will fail" in messages and "Error: VM `ordered` must be shut down" in messages
    assert cluster.show("vm", "ordered")["disks"] == before["disks"]

    workspace.edit("= false", "= true")
    assert "will be shut down and started" in workspace.report("apply")[1]
    after, state = cluster.show("vm", "ordered"), workspace.state()
    wanted = [state[f"volume.{it}"]["id"] for it in ["os2", "home"]]
    assert [it["volume"] for it in after["disks"]] == state["vm.ordered"]["volume_ids"] == wanted
    assert after["nics"][1]["mac"] == before["nics"][0]["mac"]
    addresses = [it["address"] for it in after["cloud_init"]["interfaces"]]
    assert (addresses, after["phase"]) == (["198.51.100.10/24", "192.0.2.10/24"], "running")

    # Addresses that the plan ignores stay with their NICs.
    workspace.edit("= true", "= true\nlifecycle { ignore_changes = [cloud_init] }")
    workspace.edit(f"{nic('b')}, {nic('a')}", f"{nic('a')}, {nic('b')}")
    workspace.edit(f"{second}, {first}", f"{first}, {second}")
    workspace.report("apply")
    swapped = cluster.show("vm", "ordered")["cloud_init"]["interfaces"]
    assert [it["address"] for it in swapped] == addresses[::-1]

    # A token that may only view can plan, although it gets no dry run.
    token = json.loads(cluster.run("lqx token create auditor --role viewer -o json"))
    cluster.env["LQX_TOKEN"] = token["secret"]
    workspace.edit("vcpus = 1", "vcpus = 2")
    actions, messages = workspace.report("plan")
    assert actions == {"vm.ordered": "update"} and "could not be checked" in messages


def test_a_missing_or_unknown_origin_replaces_nothing(workspace, cluster):
    cluster.run("lqx template create other --image cloud")
    workspace.write(
        """resource "limiquantix_image" "base" {
            name = "base"
            kind = "disk"
            path = "debian.qcow2"
        }
        resource "limiquantix_network" "vlan" {
            name   = "vlan"
            uplink = { name = "eth0" }
            vlan   = 20
        }
        data "limiquantix_template" "late" {
            name       = "debian"
            depends_on = [limiquantix_network.vlan]
        }
        data "limiquantix_host" "late" {
            name       = "dev-1"
            depends_on = [limiquantix_network.vlan]
        }
        resource "limiquantix_pool" "thin" {
            name     = "thin"
            lvm_thin = { host_id = data.limiquantix_host.late.id, disks = ["sim-1"] }
        }
        """
        + volume("copy", "image_id = limiquantix_image.base.id")
        + vm("copied", "boot_disk = { image_id = limiquantix_image.base.id }")
        + vm("deployed", "template_id = data.limiquantix_template.late.id", 'notes = "one"')
    )
    workspace.report("apply")
    cluster.run("lqx image delete base")
    workspace.edit("= 20", "= 21")
    assert workspace.report("apply")[0] == {"image.base": "create", "network.vlan": "update"}

    # A template that turns out to be another one replaces the VM only once a plan can say so.
    workspace.edit("= 21", "= 22", '"debian"', '"other"', '"one"', '"two"')
    assert workspace.report("apply")[0] == {"network.vlan": "update", "vm.deployed": "update"}
    actions, messages = workspace.report("plan")
    assert actions == {"vm.deployed": "replace"} and "no longer exists" in messages

    # A VM is not destroyed for a successor that cannot be created.
    workspace.edit("vcpus = 1", "")
    messages = workspace.report("plan -replace limiquantix_vm.copied", status=1)[1]
    assert "Error: set `vcpus` or `template_id`" in messages


def test_a_mounted_iso_is_exchanged(workspace, cluster):
    image = 'resource "limiquantix_image" "{0}" {{\nname = "{0}"\nkind = "iso"\n{1}\n}}\n'.format
    path = 'path = "disc.iso"'
    workspace.write(
        image("disc", path)
        + image("tools", path + "\nlifecycle { create_before_destroy = true }")
        + vm("player", "cdrom_image_ids = [limiquantix_image.disc.id, limiquantix_image.tools.id]")
    )
    (cluster.home / "disc.iso").write_bytes(ISO)
    workspace.report("apply")
    before, names = cluster.show("vm", "player"), cluster.names("image")
    (cluster.home / "disc.iso").write_bytes(ISO + bytes(2048))
    workspace.report("apply")
    images = [cluster.show("image", it) for it in ["disc", "tools"]]
    after = cluster.show("vm", "player")
    assert [it["image"] for it in after["cdroms"]] == [it["id"] for it in images]
    assert {it["size_bytes"] for it in images} == {len(ISO) + 2048}
    assert (after["generation"], cluster.names("image")) == (before["generation"], names)
    assert workspace.report("plan")[0] == {}


def test_a_project_is_never_mistaken(workspace, cluster):
    cluster.run("lqx project create shop; lqx project share network b")
    cluster.env["LQX_PROJECT"] = "shop"
    workspace.write(vm("till"))
    workspace.report("apply")
    workspace.write(vm("till") + 'resource "limiquantix_network" "b" {\nname = "b"\n}\n')
    workspace.edit('name = "b"', 'name = "b"\nuplink = { name = "eth0" }')
    assert "belongs to another project" in workspace.refusal("import limiquantix_network.b b")
    cluster.env["LQX_PROJECT"] = "shopp"
    assert "no such project: `shopp`" in workspace.report("destroy", status=1)[1]
    assert list(workspace.state()) == ["vm.till"]


def test_a_refused_change_does_not_block_a_destroy(workspace, cluster):
    (cluster.home / "lost.iso").write_bytes(ISO)
    workspace.write(
        'resource "limiquantix_image" "lost" {\nname = "lost"\nkind = "iso"\npath = "lost.iso"\n}\n'
        + volume("grown")
        + vm("large", "boot_disk = { size_mib = 8 }")
        + vm("busy", "tpm = false")
    )
    workspace.report("apply")
    cluster.run(
        "lqx volume resize grown --size 16M; lqx volume resize large-boot --size 32M; rm lost.iso"
    )
    workspace.edit("tpm = false", "tpm = true")
    messages = workspace.report("apply", status=1)[1]
    for size in [16, 32]:
        assert is_announced_and_refused(messages, f"a volume of {size} MiB cannot shrink"), messages
    assert 'The apply will fail: VM "busy" must be shut down to change `tpm`' in messages
    assert "could not read lost.iso" in messages
    workspace.report("destroy")
    assert workspace.state() == {}
    assert not {"grown", "large-boot"} & set(cluster.names("volume"))


def test_a_restore_of_volume_resources_is_not_undone(workspace, cluster):
    cluster.run(
        "lqx backup target add vault --nfs 127.0.0.1:/backups --passphrase-stdin"
        " <<<'a long enough passphrase'"
    )
    workspace.write(volume("books") + vm("ledger", disks("books"), 'power = "stopped"'))
    workspace.report("apply")
    cluster.run("lqx backup create ledger --target vault")
    (backup,) = cluster.names("backup")
    cluster.run(f"lqx backup restore {backup} --in-place")
    restored = cluster.show("vm", "ledger")["disks"]

    # With the old volume's new name in the configuration, no name clash protects the VM.
    workspace.edit('name = "books"', 'name = "books-replaced"')
    messages = workspace.report("apply", status=1)[1]
    assert is_announced_and_refused(messages, 'a disk of VM "ledger" was exchanged'), messages
    assert cluster.show("vm", "ledger")["disks"] == restored


def test_removed_settings_are_kept_and_other_user_data_is_drift(workspace, cluster):
    groups = ", security_group_ids = [limiquantix_security_group.closed.id]"
    user_data = 'user_data = "#cloud-config\\npassword: hush\\n"'
    workspace.write(
        network("a")
        + 'resource "limiquantix_security_group" "closed" { name = "closed" }\n'
        + vm(
            "parked",
            'power = "stopped"',
            f"nics = [{{ network_id = data.limiquantix_network.a.id{groups} }}]",
            f"cloud_init = {{ {user_data} }}",
        )
    )
    workspace.report("apply")
    workspace.edit(groups, "", 'power = "stopped"', "")
    cluster.run("echo '#!/bin/sh' >script; lqx vm cloud-init set parked --user-data script")
    before = cluster.show("vm", "parked")
    actions, messages = workspace.report("apply")
    assert actions == {"vm.parked": "update"} and "will run cloud-init again" in messages
    after = cluster.show("vm", "parked")
    assert after["cloud_init"]["instance_id"] != before["cloud_init"]["instance_id"]
    assert (after["phase"], len(after["nics"][0]["security"]["groups"])) == ("stopped", 1)

    workspace.edit(user_data, "")
    workspace.report("apply")
    after = cluster.show("vm", "parked")
    assert (after["phase"], after["cloud_init"]["has_user_data"]) == ("stopped", False)


def test_nested_virtualization_is_set_and_cleared(workspace, cluster):
    workspace.write(vm("nested", "allow_restart = true\nnested_virtualization = true"))
    workspace.report("apply")
    assert cluster.show("vm", "nested")["nested_virtualization"]
    workspace.edit("nested_virtualization = true", "nested_virtualization = false")
    workspace.report("apply")
    assert "nested_virtualization" not in cluster.show("vm", "nested")


def test_encryption_changes_a_volume_in_its_pool_and_stays_when_omitted(workspace, cluster):
    cluster.run("lqx encryption init cluster.keys")
    pool = cluster.show("pool", "nas")["id"]
    workspace.write(volume("secret", f'size_mib = 8\npool_id = "{pool}"'))
    workspace.report("apply")
    workspace.write(volume("secret", "encrypted = true"))
    assert workspace.report("apply")[0] == {"volume.secret": "update"}
    shown = cluster.show("volume", "secret")
    assert shown["encrypted"] and shown["pool"] == pool
    workspace.write(volume("secret"))
    assert workspace.report("plan")[0] == {}


TEMPLATE = 'data "limiquantix_template" "debian" { name = "debian" }\n'
DEPLOYED = "template_id = data.limiquantix_template.debian.id"
PROTECTED = "deletion_protection = true"


def nic(name, more=""):
    return f"{{ network_id = data.limiquantix_network.{name}.id{more} }}"


def protection_and_links(cluster, name):
    shown = cluster.show("vm", name)
    links = [it.get("disconnected", False) for it in shown["nics"]]
    return shown.get("deletion_protection", False), links


def change_outside(cluster, name, protected, links):
    """Changes both settings without Terraform."""
    nics = zip(cluster.show("vm", name)["nics"], links, strict=True)
    nics = [{"network": nic["network"], "disconnected": link} for nic, link in nics]
    body = {"settings": {"deletion_protection": protected}, "nics": nics}
    cluster.run(f"lqx vm apply {name} - <<<'{json.dumps(body)}'")


@pytest.mark.parametrize("source", ["", DEPLOYED], ids=["created", "deployed"])
def test_protection_and_links_are_set_repaired_imported_and_kept(workspace, cluster, source):
    name = "cabled-copy" if source else "cabled"
    off, on = ", disconnected = true", ", disconnected = false"
    nics = f"nics = [{nic('a', off)}, {nic('b', on)}]"
    workspace.write(TEMPLATE + network("a") + network("b") + vm(name, source, PROTECTED, nics))
    workspace.report("apply")
    assert protection_and_links(cluster, name) == (True, [True, False])

    change_outside(cluster, name, False, [False, True])
    assert workspace.report("apply")[0] == {f"vm.{name}": "update"}
    assert protection_and_links(cluster, name) == (True, [True, False])
    assert cluster.show("vm", name)["generation"] == 1

    workspace.forget(f"vm.{name}")
    workspace.write(
        workspace.config
        + f'import {{\nto = limiquantix_vm.{name}\nid = "{name}"\n}}\n'
        + f'data "limiquantix_vm" "it" {{ name = "{name}" }}\n'
        + 'output "vm" {\nvalue = data.limiquantix_vm.it\nsensitive = true\n}\n'
    )
    assert workspace.report("apply")[0] == {f"vm.{name}": "import"}
    read = json.loads(cluster.run("tofu output -json vm"))
    assert read["deletion_protection"] and read["nics"][0]["disconnected"]

    # Omitted settings are no difference, and a NIC that moves keeps its link state.
    workspace.edit(PROTECTED, "allow_restart = true", off, "", on, "")
    workspace.edit(f"{nic('a')}, {nic('b')}", f"{nic('b')}, {nic('a')}")
    workspace.report("apply")
    assert protection_and_links(cluster, name) == (True, [False, True])
    change_outside(cluster, name, False, [True, False])
    workspace.edit(nic("a"), nic("a", ", anti_spoofing = false"))
    workspace.report("apply -refresh=false")
    assert protection_and_links(cluster, name) == (False, [True, False])
    assert workspace.report("plan")[0] == {}


def test_a_protected_vm_and_its_volumes_are_neither_destroyed_nor_replaced(workspace, cluster):
    cluster.run("lqx template create newer --image cloud")
    data = volume("records", "size_mib = 8\ndetach_on_destroy = true")
    dependent = 'resource "terraform_data" "dependent" { input = limiquantix_vm.guarded.id }\n'
    config = TEMPLATE + data + vm("guarded", DEPLOYED, disks("records"), PROTECTED) + dependent
    workspace.write(config)
    workspace.report("apply")
    before, state = cluster.show("vm", "guarded"), workspace.state()

    def assert_refused(command):
        refusal = workspace.refusal(command)
        assert 'Error: VM "guarded" and its volumes are protected from deletion' in refusal
        after = cluster.show("vm", "guarded")
        assert (after["phase"], after["disks"]) == ("running", before["disks"])
        assert workspace.state().keys() == state.keys()

    assert_refused("destroy -auto-approve")
    assert_refused("plan -replace limiquantix_vm.guarded")
    assert_refused("plan -replace limiquantix_volume.records")
    workspace.edit('name = "debian"', 'name = "newer"', PROTECTED, "deletion_protection = false")
    assert_refused("plan")
    workspace.write(config.replace(data, "").replace(disks("records"), ""))
    assert_refused("apply -auto-approve")

    # The protection is turned on between the plan and its apply.
    workspace.write(config.replace(PROTECTED, "deletion_protection = false"))
    workspace.report("apply")
    cluster.run("tofu plan -destroy -out plan")
    change_outside(cluster, "guarded", True, [])
    del state["terraform_data.dependent"]
    assert_refused("apply plan")

    change_outside(cluster, "guarded", False, [])
    workspace.destroy()
    assert "guarded" not in cluster.names("vm") and "records" not in cluster.names("volume")


def test_a_failed_creation_leaves_no_protected_vm(workspace, cluster):
    workspace.write(vm("halfway", PROTECTED, "boot_disk = {}"))
    assert "needs `size_mib`" in workspace.report("apply", status=1)[1]
    workspace.edit("{}", "{ size_mib = 8 }")
    assert workspace.report("apply")[0] == {"vm.halfway": "replace"}
    assert protection_and_links(cluster, "halfway") == (True, [])


def test_identity_is_set_kept_and_cleared(workspace, cluster):
    smbios = 'smbios = { sys_vendor = "Example" }'
    texts = 'serial = "S-1"\ncores_per_socket = 1'
    disk, index = ', serial = "D-1"', ", acpi_index = 2"
    devices = f"boot_disk = {{ size_mib = 8{disk} }}\nnics = [{nic('a', index)}]"
    workspace.write(network("a") + vm("known", 'power = "stopped"', smbios, texts, devices))

    def identity():
        workspace.report("apply")
        assert workspace.report("plan")[0] == {}
        it = cluster.show("vm", "known")
        devices = [it["disks"][0].get("serial"), it["nics"][0].get("acpi_index")]
        return [it.get("smbios"), it.get("serial"), it.get("cores_per_socket"), *devices]

    assert identity() == [{"sys_vendor": "Example"}, "S-1", 1, "D-1", 2]
    workspace.edit(smbios, "smbios = {}", texts, "", disk, ', serial = ""', index, "")
    assert identity() == [None, "S-1", 1, None, 2]


def test_guestinfo_manages_only_its_own_keys(workspace, cluster):
    values = 'guestinfo = { "guestinfo.Metadata" = "hunter1", userdata = "hunter2" }'
    workspace.write(vm("tools", 'power = "stopped"', "vmware_tools = true", values))

    def keys():
        assert "hunter" not in workspace.report("apply")[1]
        assert workspace.report("plan")[0] == {}
        return cluster.show("vm", "tools")["guestinfo_keys"]

    assert keys() == ["metadata", "userdata"] and cluster.show("vm", "tools")["vmware_tools"]
    cluster.run("lqx vm guestinfo set tools other=x; lqx vm guestinfo unset tools metadata")
    assert keys() == ["metadata", "other", "userdata"]
    workspace.edit(values, "")
    assert keys() == ["other"]


def test_a_disk_stays_where_it_is_unless_the_configuration_names_a_place(workspace, cluster):
    nas, local = cluster.show("pool", "nas")["id"], "size_mib = 8\nlocal = true"
    workspace.write(
        TEMPLATE
        + volume("far")
        + volume("near", local)
        + vm("roaming", "boot_disk = { size_mib = 8 }")
        + vm("staying", DEPLOYED, "boot_disk = { local = true }")
    )

    def pools():
        workspace.report("apply")
        assert workspace.report("plan")[0] == {}
        boot = [cluster.show("vm", it)["disks"][0]["volume"] for it in ["roaming", "staying"]]
        return [cluster.show("volume", it).get("pool") for it in ["far", "near", *boot]]

    assert pools() == [nas, None, nas, None]
    cluster.run("lqx volume move near --pool nas")
    assert pools() == [nas, None, nas, None]
    config = workspace.config
    workspace.edit("local = true", "")
    assert pools() == [nas, None, nas, None]
    workspace.write(config.replace("{ size_mib = 8 }", "{ local = true }"))
    assert pools() == [nas, None, None, None]

    workspace.write(volume("both", f'{local}\npool_id = "{nas}"'))
    assert "set either `pool_id` or `local`" in workspace.refusal("validate")


@pytest.mark.parametrize("power", ["running", "suspended"])
def test_a_destroy_lets_the_guest_flush_a_volume_that_stays(workspace, cluster, power):
    name = f"flushed-{power}"
    settings = [disks(name), f'power = "{power}"', "shutdown_timeout_seconds = 600"]
    workspace.write(volume(name) + vm(name, *settings))
    workspace.report("apply")
    vm_id = cluster.show("vm", name)["id"]
    workspace.report(f"destroy -target limiquantix_vm.{name}")
    tasks = json.loads(cluster.run("lqx task list -o json"))
    kinds = {it["kind"] for it in tasks if it["object"] == vm_id}
    assert "vm_stop" in kinds and "vm_kill" not in kinds
