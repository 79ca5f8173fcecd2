"""The integrations still offer what the baseline offered, and Terraform reads each recorded state.

See `compat/README.md`.
"""

import base64
import json
import re

import pytest
import surface
from conftest import REPOSITORY
from test_terraform import Workspace

BASELINE = REPOSITORY / "compat/b61f664f"
# A cloud-init instance ID is a UUID with a number as its suffix.
ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(-\d+)?|[0-9a-f]{2}(:[0-9a-f]{2}){5}")


def test_the_python_client_keeps_its_names_and_parameters(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "target/python")
    # The approval of a host now needs the code from its console.
    announced = [
        f"limiquantix.api.hosts.host_approve.{function} gained needs=body"
        for function in ["asyncio", "asyncio_detailed", "sync", "sync_detailed"]
    ]
    recorded = (BASELINE / "python-client.txt").read_text()
    assert surface.broken(recorded, surface.python()) == announced


def test_the_ansible_collection_keeps_its_options(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "integrations/ansible")
    assert surface.broken((BASELINE / "ansible-options.txt").read_text(), surface.ansible()) == []


def test_a_removal_a_changed_default_and_a_new_requirement_are_detected():
    text = (BASELINE / "ansible-options.txt").read_text()
    changed = {item: set(rest) for item, *rest in map(str.split, text.splitlines())}
    del changed["vm_power.shutdown_timeout"]
    changed["vm_power.force"] = {"type=bool", "default=true"}
    changed["vm_power"] |= {"needs=reason", "returns=task"}
    changed["vm_power"].remove("needs=state")
    assert surface.broken(text, changed) == [
        "vm_power gained needs=reason",
        "vm_power.force lost default=false",
        "vm_power.shutdown_timeout was removed",
    ]


def apply_configuration(cluster, config):
    """Creates the objects of a released configuration where the release did.

    A disk without a pool was local then. With several shared pools, a new one now needs a choice.
    """
    cluster.add_pool_and_template()
    cluster.run(
        "lqx backup target add vault --nfs 127.0.0.1:/backups --passphrase-stdin"
        " <<<'compatibility fixture'"
    )
    (cluster.home / "install.iso").write_bytes(bytes(32768) + b"\x01CD001\x01".ljust(4096, b"\0"))
    local = re.sub(r"(boot_disk +=) \{(?!.*pool_id)", r"\1 { local = true,", config)
    local = re.sub(r"template_id = .*", r"\g<0>\nboot_disk = { local = true }", local)
    workspace = Workspace(cluster, local)
    workspace.apply()
    workspace.write(config)
    return workspace


def paired_ids(old, new):
    """Yields the IDs and MAC addresses that are at the same place in two values."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old.keys() & new.keys():
            yield from paired_ids(old[key], new[key])
    elif isinstance(old, list) and isinstance(new, list):
        for pair in zip(old, new, strict=False):
            yield from paired_ids(*pair)
    elif isinstance(old, str) and isinstance(new, str) and ID.fullmatch(old):
        yield old, new


def instances(state):
    return {(it["mode"], it["type"], it["name"]): it["instances"][0] for it in state["resources"]}


def private_data(state):
    encoded = {key: it["private"] for key, it in instances(state).items() if "private" in it}
    return {key: json.loads(base64.b64decode(it)) for key, it in encoded.items()}


def with_ids_of(current, released):
    """The released state, as if the release had created the objects of the current state."""
    ids = dict(paired_ids(instances(released), instances(current)))
    ids.update(paired_ids(private_data(released), private_data(current)))

    def replace(text):
        return ID.sub(lambda found: ids.get(found[0], found[0]), text)

    state = json.loads(replace(json.dumps(released)))
    for instance in instances(state).values():
        if "private" in instance:
            private = replace(base64.b64decode(instance["private"]).decode())
            instance["private"] = base64.b64encode(private.encode()).decode()
    return state


def test_terraform_keeps_its_schema_and_applies_a_released_configuration(start_cluster):
    cluster = start_cluster(hosts=1)
    apply_configuration(cluster, (BASELINE / "terraform.tf").read_text())
    schema = surface.terraform(cluster.run("tofu providers schema -json"))
    assert surface.broken((BASELINE / "terraform-schema.txt").read_text(), schema) == []


@pytest.mark.parametrize("name", ["ea1d05a9", "28494fb5", "b61f664f"])
def test_terraform_plans_no_change_for_a_released_state(name, start_cluster):
    recorded = REPOSITORY / "compat" / name
    cluster = start_cluster(hosts=1)
    workspace = apply_configuration(cluster, (recorded / "terraform.tf").read_text())
    path = cluster.home / "terraform.tfstate"
    released = json.loads((recorded / "terraform-state.json").read_text())
    path.write_text(json.dumps(with_ids_of(json.loads(path.read_text()), released)))
    assert workspace.plan() == {}, cluster.run("tofu show plan")
    workspace.edit('"primary"', '"changed"')
    workspace.apply({"vm.db": "update"})
    assert cluster.show("vm", "db")["notes"] == "changed"
    assert not cluster.show("volume", "setup-boot").get("pool")
