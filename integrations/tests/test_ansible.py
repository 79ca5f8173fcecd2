"""The Ansible collection from the release archive."""

import importlib
import json
import time
from unittest.mock import Mock, call

import pytest
from conftest import REPOSITORY


@pytest.fixture
def cluster(start_cluster):
    cluster = start_cluster(hosts=2)
    cluster.install("ansible.md")
    cluster.add_pool_and_template()
    return cluster


def test_the_modules_pass_ansible_test(cluster):
    collection = cluster.home / ".ansible/collections/ansible_collections/limiquantix/cluster"
    # `ansible-test` clears the environment.
    names = ["address", "token", "fingerprint"]
    settings = {"connection_settings": {it: cluster.env[f"LQX_{it.upper()}"] for it in names}}
    (collection / "tests/integration/integration_config.yml").write_text(json.dumps(settings))
    output = cluster.run("ansible-test integration --local --color no -v", cwd=collection)
    assert "failed=0" in output
    assert cluster.names("vm") == cluster.names("volume") == cluster.names("network") == []


def test_the_manual_and_the_inventory(cluster):
    playbook, inventory = cluster.examples("ansible.md", "yaml")
    (cluster.home / "site.yml").write_text(playbook)
    (cluster.home / "limiquantix.yml").write_text(inventory)
    assert "changed=4" in cluster.run("ansible-playbook --check site.yml")
    assert cluster.names("vm") == []
    assert "changed=4" in cluster.run("ansible-playbook site.yml")
    assert "changed=0" in cluster.run("ansible-playbook site.yml")
    documented = json.loads(cluster.run("ansible-doc --json -l limiquantix.cluster"))
    assert len(documented) == 6

    cluster.run(
        "lqx project create Sales\n"
        "lqx --project Sales vm create web --vcpus 1 --memory 64M --notes '{{ 6 * 7 }}'"
    )
    # The hosts ask the guests for their addresses at intervals.
    deadline = time.monotonic() + 120
    while True:
        listed = json.loads(cluster.run("ansible-inventory -i limiquantix.yml --list"))
        if "ansible_host" in listed["_meta"]["hostvars"]["web"]:
            break
        assert time.monotonic() < deadline
        time.sleep(2)
    assert "198.18." in str(listed["_meta"]["hostvars"]["web"]["ansible_host"])
    assert listed["tag_env_prod"]["hosts"] == listed["project_default"]["hosts"] == ["web"]
    assert listed["project_sales"]["hosts"] == listed["power_stopped"]["hosts"] == ["web.Sales"]
    assert any("web" in listed.get(f"host_dev_{n}", {}).get("hosts", []) for n in (1, 2))
    notes = cluster.run("ansible -i limiquantix.yml web.Sales -m debug -a var=lqx_vm.notes")
    assert "{{ 6 * 7 }}" in notes


def test_a_shutdown_in_progress_is_awaited(monkeypatch):
    # Simulated guests stop at once, so this test scripts the API's replies.
    monkeypatch.syspath_prepend(REPOSITORY / "integrations/ansible")
    power = importlib.import_module("plugins.module_utils.power")
    stopping = {"id": "1", "phase": "stopping"}
    run = Mock(check_mode=False, api=Mock(timeout=60))
    run.api.get.side_effect = [stopping, {"id": "1", "phase": "stopped"}]
    power.set_power(run, stopping, "running")
    assert run.change.mock_calls == [call("POST", "/vms/1/start")]
