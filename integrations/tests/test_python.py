"""The Python client from the release archive."""

import importlib
import json
import os
import re
import subprocess
import sys

import pytest
from conftest import REPOSITORY


@pytest.fixture
def cluster(start_cluster, monkeypatch):
    cluster = start_cluster()
    site = cluster.home / "site"
    # The test's own environment already has the package's dependencies.
    cluster.env |= {"PIP_TARGET": str(site), "PIP_NO_DEPS": "1", "PYTHONPATH": str(site)}
    cluster.install("python.md")
    if "limiquantix" not in sys.modules:
        sys.path.insert(0, str(site))
    for name in ["LQX_ADDRESS", "LQX_FINGERPRINT", "LQX_TOKEN"]:
        monkeypatch.setenv(name, cluster.env[name])
    return cluster


def operation(tag, name):
    return importlib.import_module(f"limiquantix.api.{tag}.{name}")


def test_the_manual_and_the_helpers(cluster):
    (cluster.home / "example.py").write_text(cluster.examples("python.md", "python")[0])
    for _ in range(2):
        assert cluster.run("python3 example.py") == "demo running\n"

    import limiquantix

    address, fingerprint = cluster.env["LQX_ADDRESS"], cluster.env["LQX_FINGERPRINT"]
    assert limiquantix.fetch_fingerprint(f"https://{address}/") == fingerprint
    with pytest.raises(limiquantix.FingerprintError, match=fingerprint):
        limiquantix.connect(fingerprint="0" * 64)
    with pytest.raises(limiquantix.Refused) as refused:
        limiquantix.sign_in(address, "admin", "not the password")
    assert (refused.value.status_code, refused.value.code) == (401, "unauthenticated")

    password = json.loads((cluster.directory / "cluster.json").read_text())["password"]
    client = limiquantix.sign_in(address, "admin", password, fingerprint=fingerprint.upper())
    assert client.token not in repr(client)
    assert client.get_httpx_client().headers["User-Agent"].startswith("limiquantix-python/")
    assert operation("vms", "vm_get").sync("demo", client=client).name == "demo"
    limiquantix.sign_out(client)
    with pytest.raises(limiquantix.Refused):
        operation("vms", "vm_list").sync(client=client)

    (cluster.home / "ca.pem").write_text(cluster.run("lqx certificate ca"))
    client = limiquantix.connect(ca_file=str(cluster.home / "ca.pem"))
    pull = {"name": "gone", "kind": "iso", "url": f"https://{address}/x", "checksum": "0" * 64}
    body = limiquantix.models.ImagePull.from_dict(pull)
    with pytest.raises(limiquantix.TaskFailed):
        limiquantix.wait(client, operation("images", "image_pull").sync(client=client, body=body))


def test_the_cluster_chooses_the_pool_and_a_risk_needs_consent(cluster):
    import limiquantix
    from limiquantix.models import DiskSpec, VolumeCreate

    cluster.add_pool_and_template()
    cluster.run("lqx encryption init cluster.keys")
    cluster.run("lqx vm create sealed --memory 64M --disk-size 8M --encrypted")
    client = limiquantix.connect()
    for name, options in [("far", {}), ("near", {"local": True})]:
        body = VolumeCreate(name=name, size=8, **options)
        limiquantix.wait(
            client, operation("volumes", "volume_create").sync(client=client, body=body)
        )
    assert cluster.show("volume", "far")["pool"] and not cluster.show("volume", "near").get("pool")

    add, disk = operation("vms", "vm_disk_add").sync, DiskSpec(volume="far")
    with pytest.raises(limiquantix.Refused, match="unencrypted") as refused:
        add("sealed", client=client, body=disk)
    assert refused.value.code == "consent_required"
    limiquantix.wait(client, add("sealed", client=client, body=disk, lqx_accept_risk="1"))
    assert len(cluster.show("vm", "sealed")["disks"]) == 2


def test_a_server_that_only_shows_the_ca_is_refused(cluster):
    import ssl
    import threading
    from http.server import BaseHTTPRequestHandler, HTTPServer

    import httpx
    import limiquantix

    cluster.run(
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout key.pem -out chain.pem\n"
        "lqx certificate ca >>chain.pem"
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cluster.home / "chain.pem", cluster.home / "key.pem")
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        client = limiquantix.connect(f"127.0.0.1:{server.server_port}")
        with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
            operation("vms", "vm_list").sync(client=client)
        server.shutdown()


def test_only_a_brief_429_is_retried_and_keeps_its_key(cluster):
    import asyncio

    import httpx
    import limiquantix

    waits, keys = [], []

    def answer(request):
        keys.append(request.headers["Idempotency-Key"])
        if not waits:
            return httpx.Response(204)
        error = {"code": "rate_limited", "message": "too many", "hint": "wait"}
        return httpx.Response(429, headers={"Retry-After": waits.pop()}, json=error)

    client = limiquantix.connect()
    client._httpx_args["transport"] = httpx.MockTransport(answer)
    delete = operation("projects", "project_delete")
    for call in [
        lambda: delete.sync_detailed("old", client=client),
        lambda: asyncio.run(delete.asyncio_detailed("old", client=client)),
    ]:
        waits[:], keys[:] = ["0"], []
        assert call().status_code == 204
        assert keys == [keys[0]] * 2

        waits[:], keys[:] = ["3"], []
        with pytest.raises(limiquantix.Refused, match="too many"):
            call()
        assert len(keys) == 1


@pytest.fixture
def vcenter(tmp_path):
    """The settings of a simulated vCenter that has the VM `shop`."""
    command = [os.environ["LQX_VCSIM"], "-user", "importer", "-password", "pass", "-dir", tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as sim:

        def ask(op, **fields):
            print(json.dumps({"op": op, **fields}), file=sim.stdin, flush=True)
            return json.loads(sim.stdout.readline())["result"]

        vm = {"name": "shop", "guest_id": "debian10_64Guest", "cpus": 1, "memory_mib": 256}
        ask("create", vm=vm | {"efi": True, "controller": "sata", "disks": [{"capacity": 1 << 20}]})
        server = {"url": f"https://127.0.0.1:{ask('port')}", "fingerprint": ask("fingerprint")}
        yield server | {"user": "importer", "password": "pass"}


def test_every_list_of_a_populated_cluster_is_read_whole(cluster, vcenter, start_cluster):
    import limiquantix

    cluster.add_pool_and_template()
    client = limiquantix.connect()
    http = client.get_httpx_client()

    def post(path, method="POST", **body):
        reply = http.request(method, f"/api/v1{path}", json=body or None)
        assert reply.is_success, f"{path}: {reply.text}"
        if reply.content and "task" in reply.json():
            limiquantix.wait(client, reply.json()["task"])
        return reply

    post("/networks", name="lan", kind={"uplink": {"uplink": "eth0"}}, options={"vlan": 20})
    post(
        "/networks", name="lab", kind={"isolated": {"subnet": "10.9.0.0/24"}}, options={"nat": True}
    )
    post("/networks/lab/reservations", mac="02:00:00:00:00:09", address="10.9.0.9")
    post(
        "/networks/lab/forwards",
        name="ssh",
        protocol="tcp",
        host_port=8022,
        address="10.9.0.9",
        port=22,
    )
    post("/networks/lab/vpn", "PUT", subnet="10.10.0.0/24")
    post("/networks/lab/vpn/clients", name="laptop")
    post("/security-groups", name="web", rules=[{"direction": "ingress", "cidr": "10.0.0.0/8"}])
    post("/projects", name="sales")
    post("/resource-pools", name="gold")
    post("/users", name="operator", password="a long enough password", role="none")
    post("/groups", name="team", members=["operator"])
    grant = {"subject_kind": "group", "subject": "team", "scope_kind": "project", "scope": "sales"}
    post("/grants", role="operator", **grant)
    post("/tokens", name="script", role="viewer", days=1)
    post("/join-tokens", hours=1)
    nfs = {"nfs": {"server": "127.0.0.1", "export": "/backups"}}
    post("/backup-targets", name="vault", location=nfs, passphrase="a long enough passphrase")
    post(
        "/backup-schedules",
        name="nightly",
        target="vault",
        tags=["a"],
        timing={"daily": {"hour": 1, "minute": 0}},
    )
    cluster.run(
        "lqx vm create web --template debian --pool nas --network lan --tag env:prod --start"
    )
    post("/vms/web/snapshots", name="first")
    post("/backups", vm="web", target="vault")
    post("/import-sources", name="vc", **vcenter)
    post("/import-plans", name="wave", source="vc", selection={"vms": ["shop"]})
    code = post("/sites", name="main", local_addresses=[cluster.env["LQX_ADDRESS"]]).json()["code"]
    other = start_cluster()
    other.add_pool_and_template()
    other.run("lqx vm create worker --template debian")
    other.run(f"timeout 60 lqx site pair dr --code {code} --local-address $LQX_ADDRESS --vm worker")

    document = json.loads((REPOSITORY / "api/openapi.json").read_text())
    arguments = {"vm": "web", "host": "dev-1", "network": "lab", "pool": "nas", "image": "cloud"}
    arguments |= {"user": "operator", "volume": cluster.names("volume")[0], "source": "vc"}
    arguments |= {"replica": "worker"}
    empty = set()
    for path, methods in document["paths"].items():
        get = methods.get("get", {})
        if not re.search(r'/\w+List"', json.dumps(get.get("responses", {}).get("200"))):
            continue
        values = [arguments[name] for name in re.findall(r"{(\w+)}", path)]
        reply = operation(get["tags"][0], get["operationId"]).sync_detailed(*values, client=client)
        assert reply.parsed.to_dict() == json.loads(reply.content), path
        assert_typed(reply.parsed)
        if not reply.parsed.items:
            empty.add(get["operationId"])
    # These need overlays, a directory, a fault or a transfer in progress.
    assert empty <= {
        "alert_list",
        "backup_export_list",
        "export_list",
        "floating_ip_list",
        "identity_provider_list",
        "import_snapshot_list",
        "router_list",
        "sign_in_provider_list",
    }


def assert_typed(value):
    """The generated code keeps what it cannot parse as a plain dictionary."""
    assert not isinstance(value, dict), value
    if isinstance(value, list):
        for item in value:
            assert_typed(item)
    elif hasattr(value, "__attrs_attrs__"):
        for field in value.__attrs_attrs__:
            if field.name != "additional_properties":
                assert_typed(getattr(value, field.name))
