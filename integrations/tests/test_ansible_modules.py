"""The Ansible modules' results on one shared cluster. They run in this process, which is faster."""

import contextlib
import http.client
import importlib
import io
import json
import runpy
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from ansible.module_utils.common import warnings
from ansible.module_utils.testing import patch_module_args
from conftest import REPOSITORY, Cluster

SMALL = {"vcpus": 1, "memory": "64M"}


class Interrupted(BaseException):
    """Ends a module as a killed process would, without its error handling."""


@pytest.fixture(scope="module")
def client():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(REPOSITORY / "integrations/ansible")
        yield importlib.import_module("plugins.module_utils.api")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("home"), None, hosts=2, vms=0)
    try:
        cluster.add_pool_and_template()
        cluster.run("lqx project create shop")
        yield cluster
    finally:
        cluster.stop()


class Tasks:
    """Runs modules, and reads or changes the cluster behind their back."""

    def __init__(self, cluster, client):
        names = ["address", "token", "fingerprint"]
        self.login = {name: cluster.env[f"LQX_{name.upper()}"] for name in names}
        self.api = client.Api(**self.login)

    def run(self, module, check=False, **options):
        arguments = self.login | options | {"_ansible_check_mode": check}
        warnings._global_warnings.clear()
        with (
            patch_module_args(arguments),
            contextlib.redirect_stdout(io.StringIO()) as output,
            pytest.raises(SystemExit),
        ):
            runpy.run_module(f"plugins.modules.{module}", run_name="__main__")
        return json.loads(output.getvalue())

    def changed(self, module, **options):
        result = self.run(module, **options)
        assert not result.get("failed"), result["msg"]
        return result["changed"]

    def converge(self, module, **options):
        """Check mode predicts a change, a run makes it, and nothing remains to be done."""
        checked, result = self.run(module, check=True, **options), self.run(module, **options)
        for it in (checked, result):
            assert it["changed"] and not it.get("failed"), it
        assert checked["diff"]["after"].items() <= result["diff"]["after"].items()
        assert not self.changed(module, **options)
        return result

    def refused(self, code, module, **options):
        result = self.run(module, **options)
        assert result.get("failed") and result["code"] == code, result
        return result

    def write(self, method, target, body=None):
        reply = self.api.request(method, target, body)
        self.api.wait(reply.get("task"))
        return reply

    def add_volumes(self, *names):
        for name in names:
            assert self.changed("volume", name=name, size="8M", pool="nas")

    def volumes(self, prefix):
        names = [it["name"] for it in self.api.get("volumes")["items"] if it["phase"] != "deleting"]
        return sorted(name for name in names if name.startswith(prefix))

    def disks(self, vm):
        disks = self.api.get("vms", vm)["disks"]
        return [self.api.get("volumes", disk["volume"])["name"] for disk in disks]


@pytest.fixture(scope="module")
def tasks(cluster, client):
    return Tasks(cluster, client)


@pytest.fixture
def before_writes(client, monkeypatch):
    """Calls a function with the path of each request that is not a read."""
    request = client.Api.request

    @contextlib.contextmanager
    def hooked(hook):
        def send(api, method, target, body=None):
            if method != "GET":
                hook(target)
            return request(api, method, target, body)

        with monkeypatch.context() as patch:
            patch.setattr(client.Api, "request", send)
            yield

    return hooked


@pytest.fixture
def interrupt(tasks, before_writes):
    """Runs the `vm` module until it has made a number of writes. True if it had more to make."""

    def run(writes, **options):
        with before_writes(Mock(side_effect=[None] * writes + [Interrupted])):
            try:
                tasks.changed("vm", **options)
            except Interrupted:
                return True
        return False

    return run


def token(cluster, name, role):
    created = json.loads(cluster.run(f"lqx token create {name} --role {role} -o json"))
    return created["secret"]


def test_nics_keep_their_addresses_in_the_listed_order(tasks):
    a, b = (
        tasks.run("network", name=name, uplink="eth0", vlan=vlan)["network"]["id"]
        for name, vlan in [("a", 11), ("b", 12)]
    )
    seed = {"address": "192.0.2.10/24"}
    vm = tasks.run("vm", name="nics", networks=["a"], cloud_init=seed, power="running", **SMALL)
    vm, first = vm["vm"], vm["vm"]["nics"][0]["mac"]

    inserted = {"name": "nics", "networks": ["b", "a"], "notes": "all or nothing"}
    assert "allow_restart" in str(tasks.run("vm", check=True, **inserted)["warnings"])
    assert not tasks.refused("wrong_phase", "vm", **inserted)["changed"]
    assert not tasks.api.get("vms", "nics").get("notes")

    result = tasks.converge("vm", allow_restart=True, **inserted)
    assert result["diff"]["before"] == {"networks": [a], "notes": ""}
    assert any(change["needs_restart"] for change in result["changes"])
    assert result["vm"]["phase"] == "running" and result["vm"]["generation"] > vm["generation"]
    assert [nic["network"] for nic in result["vm"]["nics"]] == [b, a]
    assert result["vm"]["nics"][1]["mac"] == first
    assert result["vm"]["cloud_init"]["interfaces"] == [{}, seed]

    swapped = tasks.converge("vm", name="nics", networks=["a", "b"], power="stopped")["vm"]
    assert [it["mac"] for it in swapped["nics"]] == [it["mac"] for it in result["vm"]["nics"]][::-1]
    assert swapped["cloud_init"]["interfaces"][0] == seed


def test_disks_are_in_the_listed_order(tasks, before_writes):
    tasks.add_volumes("os1", "os2", "data", "log", "extra")
    tasks.converge("vm", name="disks", disks=["os1", "data"], **SMALL)
    tasks.converge("vm", name="disks", disks=["os2", "data"])
    assert tasks.disks("disks") == ["os2", "data"] and tasks.volumes("os") == ["os1", "os2"]
    tasks.converge("vm", name="disks", volumes=["log", "data"], power="running")
    assert tasks.disks("disks") == ["os2", "log", "data"]
    tasks.refused("wrong_phase", "vm", name="disks", volumes=["data", "log"])

    # Another task attaches a disk between this task's read and its write.
    pending = [{"volume": "extra"}]
    with before_writes(
        lambda _: pending and tasks.write("POST", "/vms/disks/disks", pending.pop())
    ):
        assert tasks.changed("vm", name="disks", volumes=["os1"])
    assert tasks.disks("disks") == ["os2", "log", "data", "extra", "os1"]


def test_only_the_first_drive_changes_its_medium(tasks, cluster):
    (cluster.home / "cd.iso").write_bytes(bytes(32768) + b"\x01CD001\x01".ljust(4096, b"\0"))
    cluster.run(
        "lqx image upload cd.iso --name cd --kind iso\n"
        "lqx vm create drives --memory 64M --cdrom cd --cdrom cd --start"
    )
    image = tasks.api.get("images", "cd")["id"]
    for iso, expected in [("", [None, image]), ("cd", [image, image])]:
        vm = tasks.converge("vm", name="drives", iso=iso)["vm"]
        assert [drive.get("image") for drive in vm["cdroms"]] == expected
        assert vm["generation"] == 1


def test_check_mode_needs_neither_write_access_nor_the_results_of_earlier_tasks(tasks, cluster):
    tasks.changed("vm", name="checked", tags=["b", "a"], **SMALL)
    viewer = {"name": "checked", "token": token(cluster, "viewer", "viewer")}
    for check in (True, False):
        assert not tasks.changed("vm", check=check, tags=["A", "b"], **viewer, **SMALL)
    drift = tasks.run("vm", check=True, vcpus=2, **viewer)
    assert drift["changed"] and drift["diff"] == {"before": {"vcpus": 1}, "after": {"vcpus": 2}}
    assert "did not confirm" in str(drift["warnings"])
    tasks.refused("forbidden", "vm", vcpus=2, **viewer)

    for later in ({"networks": ["later"]}, {"volumes": ["later"]}, {"iso": "later"}):
        assert tasks.changed("vm", check=True, name="checked", **later)
        tasks.refused("not_found", "vm", name="checked", **later)


@pytest.mark.parametrize("check", [False, True])
def test_an_unknown_project_is_an_error_in_every_module(tasks, check):
    for module, options in [
        ("vm", {"state": "absent"}),
        ("vm", SMALL),
        ("volume", {"state": "absent"}),
        ("network", {"state": "absent"}),
        ("vm_snapshot", {"vm": "x", "state": "absent"}),
        ("vm_snapshot", {"vm": "x"}),
        ("vm_power", {"state": "stopped"}),
        ("host_maintenance", {"name": "dev-1", "state": "absent"}),
    ]:
        options = {"name": "x", "project": "shopp", "check": check} | options
        assert "shopp" in tasks.refused("not_found", module, **options)["msg"]
    assert not tasks.changed("vm", check=check, name="x", state="absent", project="shop")


def test_another_projects_shared_network_is_never_changed(tasks, cluster):
    for owner, other, name, vlan in [(None, "shop", "lan", 20), ("shop", None, "dmz", 30)]:
        tasks.changed("network", name=name, project=owner, uplink="eth0", vlan=vlan)
        cluster.run(f"lqx --project {owner or 'default'} project share network {name}")
        # Sharing does not hide a network from its own project.
        shared = tasks.converge("network", name=name, project=owner, vlan=vlan + 1)["network"]

        assert not tasks.changed("network", name=name, project=other, state="absent")
        tasks.refused("invalid", "network", name=name, project=other, vlan=99)
        own = tasks.converge("network", name=name, project=other, uplink="eth0", vlan=vlan + 2)
        assert own["network"]["project"] != shared["project"]
        tasks.converge("network", name=name, project=other, state="absent")
        assert tasks.api.get("networks", shared["id"]) == shared


def test_a_project_member_can_repeat_its_tasks(tasks, cluster):
    member = {"token": token(cluster, "member", "none")}
    cluster.run("lqx --project shop grant create admin --token member")
    tasks.converge("volume", name="cart", size="1gib", pool="NAS", **member)
    tasks.converge("vm", name="till", disk_size="8mi", volumes=["cart"], **member, **SMALL)
    tasks.converge("vm", name="till", state="absent", delete_volumes=True, **member)
    assert tasks.volumes(("cart", "till")) == []


def test_delete_volumes_deletes_only_the_vms_own_wherever_it_is_interrupted(tasks, interrupt):
    tasks.add_volumes("keep-shared", "keep-independent")
    tasks.changed("vm", name="reader", **SMALL)
    tasks.write("POST", "/vms/reader/disks", {"volume": "keep-shared", "read_only": True})
    kept, writes, was_interrupted = tasks.volumes("keep"), 0, True
    while was_interrupted:
        writes += 1
        lent = f"keep-lent-{writes}"
        tasks.changed("vm", name="doomed", disk_size="8M", pool="nas", **SMALL)
        tasks.add_volumes("doomed-last")
        for name in ("doomed-read-only", lent):
            volume = {"name": name, "size": 8, "pool": "nas", "for_vm": "doomed"}
            tasks.write("POST", "/volumes", volume)
        tasks.write("POST", "/vms/reader/disks", {"volume": lent, "read_only": True})
        for name in ("keep-shared", "keep-independent", lent, "doomed-read-only", "doomed-last"):
            disk = {"volume": name, "read_only": name != "doomed-last"}
            tasks.write("POST", "/vms/doomed/disks", disk)

        # A size that the disk has outgrown does not stand in the way.
        options = {"name": "doomed", "state": "absent", "delete_volumes": True, "disk_size": "4M"}
        assert len(tasks.run("vm", check=True, **options)["diff"]["after"]["deleted_volumes"]) == 3
        was_interrupted = interrupt(writes, **options)
        assert tasks.changed("vm", **options) == was_interrupted
        kept = sorted([*kept, lent])
        assert tasks.volumes(("doomed", "keep")) == kept
    assert writes == 2


def test_a_deletion_goes_to_the_trash_unless_it_purges(tasks):
    for name, purge in (("binned", False), ("shredded", True)):
        tasks.changed("vm", name=name, disk_size="8M", pool="nas", **SMALL)
        tasks.converge("vm", name=name, state="absent", delete_volumes=True, purge=purge)
    names = [it["name"] for it in tasks.api.get("trash")["items"]]
    assert [it for it in names if it.startswith(("binned", "shredded"))] == ["binned"]


def test_a_deletion_in_progress_is_awaited(client):
    # The simulated hosts delete at once, so this test scripts the API's replies.
    task = Mock(check_mode=False)
    run = importlib.import_module("plugins.module_utils.run")
    run.Run.delete(task, "vms", {"id": "1", "phase": "deleting"})
    task.change.assert_not_called()
    task.api.wait_until_deleted.assert_called_once_with("vms", "1")


def test_a_boot_disk_is_recorded_as_the_vms_own_wherever_creation_is_interrupted(tasks, interrupt):
    # The writes create the VM, probe the apply call, create the volume and attach it.
    for writes in (1, 3):
        options = {"name": f"born{writes}", "image": "cloud", "pool": "nas", **SMALL}
        assert interrupt(writes, **options)
        vm = tasks.converge("vm", **options)["vm"]
        assert tasks.disks(vm["id"]) == tasks.volumes(vm["name"]) == [f"{vm['name']}-boot"]
        assert tasks.api.get("volumes", vm["disks"][0]["volume"])["created_for"] == vm["id"]

    tasks.refused("invalid", "vm", name="unborn", image="cloud", disk_size="1M", **SMALL)
    assert tasks.api.find("vms", "unborn") is None and tasks.volumes("unborn") == []


def test_a_new_vm_is_placed_where_its_disks_can_be(tasks, cluster):
    for host in ("dev-1", "dev-2"):
        cluster.run(f"lqx pool create on-{host} --lvm {host} --disk sim-1")
        tasks.changed("volume", name=f"data-{host}", size="8M", pool=f"on-{host}")
        for name, options in [
            (f"booted-{host}", {"pool": f"on-{host}"}),
            (f"joined-{host}", {"volumes": [f"data-{host}"]}),
        ]:
            assert tasks.changed("vm", name=name, disk_size="8M", **options, **SMALL)
            assert tasks.api.get("vms", name)["host"] == tasks.api.get("hosts", host)["id"]


def test_a_deleted_image_does_not_affect_its_copies(tasks, cluster):
    cluster.run("lqx image upload debian.qcow2 --name gone --kind disk")
    copies = [("vm", {"name": "copy", **SMALL}), ("volume", {"name": "copy"})]
    assert all(tasks.changed(module, image="gone", **options) for module, options in copies)
    tasks.write("DELETE", "/images/gone")
    assert not any(tasks.changed(module, image="gone", **options) for module, options in copies)


def test_names_and_tags_do_not_capture_inventory_names(tasks, cluster):
    captors = ["localhost", "127.0.0.1", "all", "ungrouped", "power_suspended", "tag_x", "chosen"]
    tags, notes = ["x", "localhost", "all"], "{{ 6 * 7 }}"
    ids = [
        tasks.run("vm", name=name, tags=tags, notes=notes, **SMALL)["vm"]["id"] for name in captors
    ]
    collection = cluster.home / ".ansible/collections/ansible_collections/limiquantix/cluster"
    shutil.copytree(REPOSITORY / "integrations/ansible", collection)
    inventory = {
        "plugin": "limiquantix.cluster.vms",
        "compose": {"copied": "lqx_vm.notes"},
        "groups": {"chosen": "false"},
        "keyed_groups": [{"key": "lqx_vm.tags", "separator": "", "parent_group": "tagged"}],
    }
    checks = [
        "ansible_connection == 'local' and lqx_vm is undefined",
        "groups.tag_x | sort == groups._localhost | sort == ids | sort",
        "groups.all | intersect(captors) == []",
        "hostvars[ids[0]].copied | length == hostvars[ids[0]].lqx_vm.notes | length == 11",
    ]
    play = {"hosts": "localhost", "gather_facts": False, "tasks": [{"assert": {"that": checks}}]}
    play["vars"] = {"ids": ids, "captors": captors}
    (cluster.home / "limiquantix.yml").write_text(json.dumps(inventory))
    (cluster.home / "local.yml").write_text(json.dumps([play]))
    recap = cluster.run("ansible-playbook -i limiquantix.yml local.yml").split("PLAY RECAP")[1]
    assert recap.split()[1:4] == ["localhost", ":", "ok=1"]


def test_names_that_become_one_group_cause_a_warning(tasks, cluster):
    # One of the projects is empty, so a play for it would reach only the other's VMs.
    for name in ["team-a", "team_a"]:
        tasks.api.request("POST", "/projects", {"name": name})
    tasks.run("vm", name="first", tags=["env:prod", "web"], project="team-a", **SMALL)
    tasks.run("vm", name="second", tags=["env-prod", "web"], **SMALL)
    collection = cluster.home / ".ansible/collections/ansible_collections/limiquantix/cluster"
    shutil.copytree(REPOSITORY / "integrations/ansible", collection, dirs_exist_ok=True)
    keyed = [{"key": "lqx_vm.tags", "prefix": "by"}]
    inventory = {"plugin": "limiquantix.cluster.vms", "keyed_groups": keyed}
    (cluster.home / "limiquantix.yml").write_text(json.dumps(inventory))
    output = " ".join(cluster.run("ansible-inventory -i limiquantix.yml --graph 2>&1").split())
    assert "group project_team_a merges 'project_team-a', 'project_team_a'" in output
    assert "group tag_env_prod merges 'tag_env-prod', 'tag_env:prod'" in output
    assert "group by_env_prod merges 'by_env-prod', 'by_env:prod'" in output
    assert output.count(" merges ") == 3


def test_a_guest_cannot_point_the_inventory_at_the_controller(client):
    usable = importlib.import_module("plugins.inventory.vms").usable
    assert usable(["127.0.0.2", "::1", "::ffff:127.0.0.1", "192.0.2.1/24"]) == ["192.0.2.1"]


def test_sizes_are_read_as_by_lqx(client):
    mib = importlib.import_module("plugins.module_utils.sizes").mib
    for expected, spellings in {
        1024: ["1024", "1G", "1Gi", "1gb", "1gib", "1 GiB", " 1\u00a0GB ", "+1g", "1.G"],
        512: [".5Gi", "524288k", "536870912B", "512 megabyte"],
        1127: ["1.1G"],
        1536: ["1.5g", "1.500G"],
        1 << 20: ["1tib"],
    }.items():
        assert [mib(it) for it in spellings] == [expected] * len(spellings)
    for text in ["", "G", "0", "-1", "1K", "1.5", "2X", "1,5G", "1.024M", "1.2.3G", "9" * 400]:
        with pytest.raises(client.ApiError, match="not a valid size"):
            mib(text)


def test_a_rate_limit_is_retried_with_the_same_key_for_longer_than_an_outage(
    tasks, client, monkeypatch
):
    def attempts(status, code, retry_after):
        slept = []
        clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
        monkeypatch.setattr(client, "time", clock)
        reply = Mock(http.client.HTTPResponse, status=status)
        reply.read.return_value = json.dumps({"code": code})
        reply.getheader = {"Retry-After": retry_after}.get
        connection = Mock(getresponse=lambda: reply)
        monkeypatch.setattr(tasks.api, "_connection", connection)
        with pytest.raises(client.ApiError):
            tasks.api.request("POST", "/vms", {})
        assert len({it.args[3]["Idempotency-Key"] for it in connection.request.mock_calls}) == 1
        return slept

    limited = attempts(429, "rate_limited", "7")
    assert min(limited) >= 7 and 500 < sum(limited) < 610
    assert 30 <= sum(attempts(503, "unavailable", "")) < 40


def test_a_memory_guarantee_of_zero_is_a_setting(tasks):
    options = SMALL | {"name": "cold", "power": "stopped", "memory_guarantee_percent": 0}
    assert tasks.changed("vm", **options)
    assert not tasks.changed("vm", **options)
    assert tasks.api.get("vms", "cold")["memory_guarantee_percent"] == 0


def test_nested_virtualization_is_set_and_cleared(tasks):
    options = SMALL | {"name": "nested", "power": "stopped"}
    for wanted in (True, False):
        assert tasks.changed("vm", nested_virtualization=wanted, **options)
        assert not tasks.changed("vm", nested_virtualization=wanted, **options)
        assert tasks.api.get("vms", "nested").get("nested_virtualization", False) == wanted


def test_encryption_changes_within_the_pool_and_only_on_request(tasks, cluster):
    cluster.run("lqx encryption init cluster.keys")
    assert tasks.changed("volume", name="secret", size="8M", pool="nas", encrypted=True)
    before = tasks.api.get("volumes", "secret")
    assert before["encrypted"] and not tasks.changed("volume", name="secret")
    after = tasks.converge("volume", name="secret", encrypted=False)["volume"]
    assert after["pool"] == before["pool"] and not after.get("encrypted")
    assert tasks.changed("vm", name="vault", volumes=["secret"], power="stopped", **SMALL)
    tasks.converge("vm", name="vault", encrypted=True)
    assert tasks.api.get("volumes", "secret")["encrypted"]


def protection_and_links(vm):
    links = [it.get("disconnected", False) for it in vm["nics"]]
    return vm.get("deletion_protection", False), links


def add_networks(tasks):
    for name, vlan in [("left", 21), ("right", 22)]:
        tasks.changed("network", name=name, uplink="eth0", vlan=vlan)


@pytest.mark.parametrize("source", [SMALL, {"template": "debian"}], ids=["created", "deployed"])
def test_protection_and_links_are_set_repaired_and_kept(tasks, source):
    add_networks(tasks)
    name = f"cabled-{len(source)}"
    settings = {"deletion_protection": True, "disconnected_nics": [0]}
    options = source | settings | {"name": name, "networks": ["left", "right"], "power": "running"}
    assert protection_and_links(tasks.converge("vm", **options)["vm"]) == (True, [True, False])

    drift = {"deletion_protection": False, "disconnected_nics": [1]}
    vm = tasks.converge("vm", name=name, **drift)["vm"]
    assert protection_and_links(vm) == (False, [False, True])
    assert tasks.run("vm", check=True, **options)["diff"] == {"before": drift, "after": settings}
    vm = tasks.converge("vm", **options)["vm"]
    assert protection_and_links(vm) == (True, [True, False]) and vm["generation"] == 1

    # Without the option, a NIC that moves keeps its link state. With it, the position counts.
    result = tasks.converge("vm", name=name, networks=["right", "left"], power="stopped")
    assert protection_and_links(result["vm"]) == (True, [False, True])
    assert "deletion_protection" not in result["diff"]["after"]
    vm = tasks.converge("vm", name=name, networks=["left", "right"], disconnected_nics=[1])["vm"]
    assert protection_and_links(vm) == (True, [False, True])
    vm = tasks.converge("vm", name=name, disconnected_nics=[])["vm"]
    assert protection_and_links(vm) == (True, [False, False])
    for position in (-1, 2):
        tasks.refused("invalid", "vm", name=name, disconnected_nics=[position])


def test_a_protected_vm_is_not_touched_by_a_deletion(tasks):
    options = SMALL | {"name": "guarded", "disk_size": "8M", "deletion_protection": True}
    tasks.refused("not_found", "vm", pool="missing", **options)
    assert tasks.api.find("vms", "guarded") is None

    tasks.changed("vm", power="running", **options)
    absent = {"name": "guarded", "state": "absent", "delete_volumes": True}
    for more in ({}, {"check": True}, {"deletion_protection": False}):
        result = tasks.refused("in_use", "vm", **absent, **more)
        assert "protected from deletion" in result["msg"] and not result["changed"]
    tasks.refused("in_use", "volume", name="guarded-boot", state="absent")
    assert tasks.api.get("vms", "guarded")["phase"] == "running"
    assert tasks.disks("guarded") == ["guarded-boot"]

    tasks.converge("vm", name="guarded", deletion_protection=False)
    tasks.converge("vm", **absent)
    assert tasks.volumes("guarded") == []


def test_identity_is_set_kept_and_cleared(tasks):
    add_networks(tasks)
    settings = {"cores_per_socket": 1, "serial": "S-1", "smbios": {"sys_vendor": "Example"}}
    devices = {"disk_identities": [{"serial": "D-1"}], "nic_names": [{}, {"acpi_index": 2}]}
    options = SMALL | settings | devices | {"disk_size": "8M", "networks": ["left", "right"]}
    vm = tasks.converge("vm", name="known", **options)["vm"]
    assert settings.items() <= vm.items() and vm["disks"][0]["serial"] == "D-1"
    assert [it.get("acpi_index") for it in vm["nics"]] == [None, 2]

    vm = tasks.converge("vm", name="known", smbios={}, disk_identities=[{"product": "P"}])["vm"]
    assert (
        "smbios" not in vm and {"serial": "D-1", "product": "P"}.items() <= vm["disks"][0].items()
    )
    tasks.refused("invalid", "vm", name="known", disk_identities=[{}, {"serial": "D-2"}])


def test_guestinfo_is_set_and_removed(tasks):
    values = {"guestinfo.Metadata": "hunter1", "userdata": "hunter2"}
    vm = tasks.converge("vm", name="tools", vmware_tools=True, guestinfo=values, **SMALL)["vm"]
    assert vm["vmware_tools"] and vm["guestinfo_keys"] == ["metadata", "userdata"]
    vm = tasks.converge("vm", name="tools", guestinfo={"userdata": None})["vm"]
    assert vm["guestinfo_keys"] == ["metadata"]
    tasks.refused("invalid", "vm", name="tools", guestinfo={"port": 8080})


def test_a_disk_stays_where_it_is_unless_the_task_names_a_place(tasks):
    nas = tasks.api.get("pools", "nas")["id"]

    def pool(volume):
        return tasks.api.get("volumes", volume).get("pool")

    for local, expected in [(None, nas), (False, nas), (True, None)]:
        name = f"placed-{local}".lower()
        tasks.converge("volume", name=name, size="8M", local=local)
        assert not tasks.changed("volume", name=name, size="8M") and pool(name) == expected
        for source in [SMALL | {"disk_size": "8M"}, {"template": "debian"}]:
            options = source | {"name": f"{name}-{len(source)}"}
            vm = tasks.converge("vm", local=local, **options)["vm"]
            assert not tasks.changed("vm", **options) and pool(vm["disks"][0]["volume"]) == expected

    tasks.converge("volume", name="placed-none", local=True)
    assert pool("placed-none") is None
    for module in ("volume", "vm"):
        tasks.refused("invalid", module, name="placed-both", pool="nas", local=True)


def test_a_plain_disk_for_an_encrypted_vm_needs_accept_risk(tasks, cluster):
    if not (cluster.home / "cluster.keys").exists():
        cluster.run("lqx encryption init cluster.keys")
    tasks.add_volumes("plain-first", "plain-later")
    options = SMALL | {"disk_size": "8M", "encrypted": True}
    tasks.converge("vm", name="mixed", volumes=["plain-first"], **options)

    tasks.converge("vm", name="sealed", **options)
    result = tasks.refused("consent_required", "vm", name="sealed", volumes=["plain-later"])
    assert "accept_risk: true" in result["msg"] and tasks.disks("sealed") == ["sealed-boot"]
    tasks.converge("vm", name="sealed", volumes=["plain-later"], accept_risk=True)


def test_a_revert_restores_the_hardware_unless_the_task_keeps_it(tasks):
    tasks.changed("vm", name="reverted", disk_size="8M", **SMALL)
    tasks.changed("vm_snapshot", vm="reverted", name="small")
    tasks.changed("vm", name="reverted", memory="128M")
    for hardware, memory in [(False, 128), (None, 64)]:
        options = {"vm": "reverted", "name": "small", "state": "reverted", "hardware": hardware}
        assert tasks.changed("vm_snapshot", **options)
        assert tasks.api.get("vms", "reverted")["memory"] == memory


def test_only_a_shutdown_timeout_allows_a_power_off(tasks, before_writes):
    for options, expected in [
        ({"power": "stopped"}, "stop"),
        ({"power": "stopped", "shutdown_timeout": 30}, "stop?timeout=30"),
        ({"state": "absent"}, "stop"),
        ({"state": "absent", "shutdown_timeout": 30}, "stop?timeout=30"),
    ]:
        tasks.changed("vm", name="asked", power="running", **SMALL)
        targets = []
        with before_writes(targets.append):
            assert tasks.changed("vm", name="asked", **options)
        assert targets[0].rpartition("/")[2] == expected


def test_an_ignored_shutdown_fails_the_task_and_deletes_nothing(tasks, client, monkeypatch):
    # Simulated guests stop at once, so this test scripts the shutdown's task.
    tasks.changed("vm", name="deaf", power="running", **SMALL)
    error = {"code": "wrong_phase", "reason": "shutdown_ignored", "message": "it runs", "hint": ""}
    request = client.Api.request

    def send(api, method, target, body=None):
        if target.endswith("/stop"):
            return {"task": "ignored"}
        if target.startswith("/tasks/ignored"):
            return {"phase": {"failed": {"error": error}}}
        return request(api, method, target, body)

    monkeypatch.setattr(client.Api, "request", send)
    assert "`force`" in tasks.refused("wrong_phase", "vm", name="deaf", state="absent")["msg"]
    assert tasks.api.get("vms", "deaf")["phase"] == "running"
