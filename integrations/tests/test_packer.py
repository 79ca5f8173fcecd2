"""The Packer template from the release archive, under Packer.

Simulated VMs run no guest, so `Guest` stands in for one. Packer reaches it through a SOCKS proxy on
loopback and never connects to the address of a simulated VM.
"""

import contextlib
import json
import os
import shutil
import signal
import socketserver
import subprocess
import threading
import time
from pathlib import Path

import pytest

HOSTILE = 'it\'s "$(touch injected)" `touch injected` ${HOME} {{ timestamp }} \\ -x'
CLOUD = "-var name=golden -var cloud_image=debian.qcow2 -var network=lan"
ISO = "-var name=golden -var iso=rocky.iso -var 'answer_files=[\"ks.cfg\"]' -var network=lan"

# What a guest has after its first boot with the build's seed.
BOOTED = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\npacker:x:1000:1000::/home/packer:/bin/sh\n",
    "etc/group": "root:x:0:\npacker:x:1000:\n",
    "etc/machine-id": "0123456789abcdef0123456789abcdef\n",
    "etc/ssh/ssh_host_ed25519_key": "host key\n",
    "etc/sudoers.d/90-cloud-init-users": "ops ALL=(ALL) ALL\npacker ALL=(ALL) NOPASSWD:ALL\n",
    "run/cloud-init/status.json": '{"v1": {"modules-final": {"start": 1, "finished": 2}}}',
    "run/cloud-init/result.json": "{}",
    "var/lib/cloud/data/instance-id": "build\n",
    "var/lib/dhcp/dhclient.leases": "lease\n",
    "usr/local/bin/sudo": '#!/bin/sh\nPATH=/usr/local/bin:/usr/bin:/usr/sbin exec "$@"\n',
    "usr/local/bin/cloud-init": (
        '#!/bin/sh\nexport PYTHONPATH=/opt\nexec /usr/bin/python3 -m "cloudinit.cmd.$@"\n'
    ),
}


class Guest(socketserver.ThreadingTCPServer):
    """Answers each SOCKS connection with Dropbear, in a sandbox without privileges or a network.

    The sandbox can write only to `root`. It has this machine's `/usr` and stock cloud-init.
    """

    daemon_threads = True

    def __init__(self, cluster):
        super().__init__(("127.0.0.1", 0), None)
        self.cluster, self.root = cluster, cluster.home / "guest"
        self.destinations, self.vm = set(), None
        for name, text in BOOTED.items():
            self.write(name, text)
        (self.root / "tmp").mkdir()
        # With an Ed25519 key, Dropbear 2022.83 also offers RSA, which Packer then prefers.
        cluster.run("dropbearkey -t ecdsa -f guest/dropbear.key")

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True, mode=0o755)
        (self.root / name).write_text(text)
        (self.root / name).chmod(0o755)

    def read(self, name):
        return (self.root / name).read_text()

    def finish_request(self, request, _):
        # RFC 1928: no authentication, then a request to connect to an IPv4 address.
        stream = request.makefile("rb", buffering=0)
        stream.read(stream.read(2)[1])
        request.sendall(b"\5\0")
        connect = stream.read(10)
        self.destinations.add((".".join(map(str, connect[4:8])), connect[8] << 8 | connect[9]))
        if not self.vm:
            self.vm = build_vm(self.cluster)
            self.seed = self.cluster.show("vm cloud-init", self.vm["id"])
            [key] = self.seed["ssh_keys"]
            self.write("home/packer/.ssh/authorized_keys", f"{key}\n")
            self.write("root/.ssh/authorized_keys", f'command="exit 142" {key}\nops key\n')
        request.sendall(b"\5\0\0\1" + bytes(6))
        sandbox = ["bwrap", "--unshare-all", "--unshare-user", "--uid", "1000", "--gid", "1000"]
        sandbox += ["--cap-drop", "ALL", "--die-with-parent", "--new-session", "--clearenv"]
        sandbox += ["--bind", self.root, "/", "--dev", "/dev", "--ro-bind", "/usr", "/usr"]
        sandbox += ["--ro-bind", self.root / "usr/local", "/usr/local"]
        sandbox += ["--ro-bind", os.environ["LQX_CLOUD_INIT"], "/opt"]
        for name in ["bin", "lib", "lib64"]:
            sandbox += ["--ro-bind", f"/{name}", f"/{name}"]
        server = ["/usr/sbin/dropbear", "-i", "-s", "-j", "-k", "-r", "/dropbear.key"]
        subprocess.run(sandbox + server, stdin=request, stdout=request)


class Workspace:
    """The installed template, with a cluster and a guest."""

    def __init__(self, cluster, guest):
        self.cluster, self.guest = cluster, guest
        cluster.install("packer.md")
        self.directory = cluster.home / "golden"
        cluster.run("lqx network create lan --subnet 192.0.2.0/24")
        self.run("mv ../debian.qcow2 .; xorriso -as mkisofs -o rocky.iso guest")
        (cluster.home / "tmp").mkdir()
        cluster.env |= {"TMPDIR": str(cluster.home / "tmp"), "PACKER_NO_COLOR": "1"}
        self.set(socks_proxy=f"127.0.0.1:{guest.server_address[1]}")
        self.set(disk_size="8M", timeout_seconds="60")

    def set(self, **variables):
        self.cluster.env |= {f"PKR_VAR_{name}": value for name, value in variables.items()}

    def provision(self, config):
        (self.directory / "guest/provisioners.pkr.hcl").write_text(config)

    def provision_with(self, command):
        provisioner = f'provisioner "shell" {{ inline = ["{command}"] }}'
        self.provision(f'build {{\n sources = ["null.guest"]\n {provisioner}\n}}\n')

    def run(self, script, status=0):
        return self.cluster.run(script, status, cwd=self.directory)

    @contextlib.contextmanager
    def start(self, script):
        options = {"cwd": self.directory, "env": self.cluster.env, "start_new_session": True}
        command = ["bash", "-c", f"exec {script}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as packer:
            try:
                yield packer
            finally:
                packer.terminate()

    def objects(self):
        return {noun: self.cluster.names(noun) for noun in ["vm", "volume", "template", "image"]}

    def has_cleaned_up(self):
        """The directory with the private key is removed last."""
        return not list(Path(self.cluster.env["TMPDIR"]).glob("lqx-packer-*"))


def build_vm(cluster):
    [vm] = json.loads(cluster.run("lqx vm list --tag packer -o json"))
    return vm


def read_until(packer, text):
    lines = []
    for line in packer.stdout:
        lines.append(line)
        if text in line:
            return
    raise AssertionError("".join(lines))


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.fixture
def workspace(start_cluster):
    cluster = start_cluster()
    with Guest(cluster) as guest:
        threading.Thread(target=guest.serve_forever, args=[0.05], daemon=True).start()
        yield Workspace(cluster, guest)
        guest.shutdown()


def test_a_cloud_image_becomes_a_generalized_template(workspace):
    cluster, guest = workspace.cluster, workspace.guest
    workspace.provision(cluster.examples("packer.md", "hcl")[0])
    workspace.set(notes=HOSTILE, memory="768M")
    # An image of the same name with other contents must not be used.
    cluster.run("qemu-img create -q -f qcow2 debian.qcow2 4M; lqx image upload debian.qcow2")
    output = workspace.run(cluster.examples("packer.md", "sh")[1])

    assert "Uploading image debian-" in output
    assert guest.destinations == {("198.18.0.1", 22)}
    assert guest.seed["has_user_data"]
    assert guest.read("etc/motd") == "Built with Packer\n"
    assert guest.read("etc/machine-id") == ""
    assert guest.read("etc/passwd") == "root:x:0:0::/root:/bin/sh\n"
    assert guest.read("etc/sudoers.d/90-cloud-init-users") == "ops ALL=(ALL) ALL\n"
    assert guest.read("root/.ssh/authorized_keys") == "ops key\n"
    for pattern in ["etc/ssh/*", "var/lib/cloud/*", "var/lib/dhcp/*", "home/*", "tmp/script*"]:
        assert list(guest.root.glob(pattern)) == []

    template = cluster.show("template", "debian-13")
    assert (template["phase"], template["memory"], template["notes"]) == ("ready", 768, HOSTILE)
    assert cluster.show("vm", "web")["phase"] == "running"
    assert cluster.show("vm cloud-init", "web")["ssh_keys"] == []
    assert (cluster.names("vm"), cluster.names("volume")) == (["web"], ["web-disk0"])
    assert workspace.has_cleaned_up()
    assert not (workspace.directory / "injected").exists()
    assert cluster.env["LQX_TOKEN"] not in output and "PRIVATE KEY" not in output

    before = workspace.objects()
    refusal = workspace.run(f"packer build -force {CLOUD} -var name=Debian-13 .", status=1)
    assert "template `Debian-13` already exists" in refusal
    assert workspace.objects() == before


def test_an_iso_is_installed_from_an_answer_cd(workspace):
    cluster, guest = workspace.cluster, workspace.guest
    workspace.provision_with("true")
    workspace.set(ip="192.0.2.10/24", gateway="192.0.2.1", dns='["192.0.2.53", "192.0.2.54"]')
    with workspace.start(cluster.examples("packer.md", "sh")[2]) as packer:
        read_until(packer, "Waiting for the installer")
        vm = build_vm(cluster)
        installer, answers = (it["image"] for it in vm["cdroms"])
        workspace.run(f"lqx image download {installer} got.iso; cmp got.iso rocky.iso")
        workspace.run(f"lqx image download {answers} cd.iso")
        assert "Volume Id    : OEMDRV" in workspace.run("xorriso -indev cd.iso -pvd_info")
        workspace.run("xorriso -osirrox on -indev cd.iso -extract /ks.cfg got; cmp got ks.cfg")
        # A simulated guest answers the power button by powering itself off.
        cluster.run(f"lqx vm stop {vm['id']} --no-wait")
        output = packer.communicate()[0]
    assert packer.returncode == 0, output

    assert [it.get("image") for it in guest.vm["cdroms"]] == [None, None]
    assert guest.destinations == {("192.0.2.10", 22)}
    assert guest.seed["dns_servers"] == ["192.0.2.53", "192.0.2.54"]
    images = sorted([cluster.show("image", installer)["name"], "rocky-9-disk0"])
    assert workspace.objects() == {"vm": [], "volume": [], "template": ["rocky-9"], "image": images}


def test_a_failed_provisioner_deletes_only_what_the_build_created(workspace):
    cluster = workspace.cluster
    source = "a $(touch injected) 'b'.qcow2"
    shutil.copy(workspace.directory / "debian.qcow2", workspace.directory / source)
    workspace.run("lqx image upload debian.qcow2 --name earlier")
    cluster.run("lqx vm create golden --disk-size 8M; lqx volume create data --size 8M")
    workspace.set(cloud_image=source, vm_options='["--disk=data"]', password="hunter2")
    (workspace.directory / "guest/secret.pkr.hcl").write_text(
        'variable "password" { sensitive = true }'
    )
    workspace.provision_with("echo password ${var.password}; exit 7")
    before = workspace.objects()

    output = workspace.run("packer build -var name=golden -var network=lan .", status=1)
    assert "Using image earlier" in output and "exit status: 7" in output
    assert "password <sensitive>" in output and "hunter2" not in output
    assert len(workspace.guest.vm["disks"]) == 2
    assert workspace.objects() == before
    assert not (workspace.directory / "injected").exists()


def test_an_installation_that_loses_power_fails(workspace):
    with workspace.start(f"packer build {ISO} .") as packer:
        read_until(packer, "Waiting for the installer")
        workspace.run(f"lqx vm power-off {build_vm(workspace.cluster)['id']}")
        read_until(packer, "the VM stopped unexpectedly")
        packer.communicate()
    left = workspace.objects()
    assert (packer.returncode, len(left.pop("image"))) == (1, 1)
    assert left == {"vm": [], "volume": [], "template": []}


@pytest.mark.parametrize(
    ("arguments", "moment", "send", "number"),
    [
        (CLOUD, "provisioning", os.killpg, signal.SIGINT),
        (ISO, "Waiting for the installer", os.kill, signal.SIGTERM),
    ],
    ids=["ctrl-c", "sigterm"],
)
def test_an_interrupt_deletes_the_build_vm(workspace, arguments, moment, send, number):
    workspace.provision_with("echo provisioning; while echo; do sleep 0.1; done")
    with workspace.start(f"packer build {arguments} .") as packer:
        read_until(packer, moment)
        assert build_vm(workspace.cluster)["phase"] == "running"
        send(packer.pid, number)
        packer.communicate()
    wait_until(workspace.has_cleaned_up)
    left = workspace.objects()
    assert len(left.pop("image")) == 1
    assert left == {"vm": [], "volume": [], "template": []}
