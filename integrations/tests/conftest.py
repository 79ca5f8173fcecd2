"""Gives each test a development cluster and an unpacked release archive outside the checkout.

`make test ONLY=terraform`, `ONLY=ansible` and `ONLY=python` run these tests.
"""

import json
import os
import re
import subprocess
import time
from pathlib import Path

import pytest
import tomllib

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ["LQX_HOSTD_DEV"]).parent
SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl test"


class Cluster:
    """A running `hostd-dev`, and a home directory whose environment points at it."""

    ssh_key = SSH_KEY

    def __init__(self, home, release, hosts, vms):
        self.home, self.release = home, release
        self.directory = home / "cluster"
        self.command = [PROGRAMS / "hostd-dev", f"--dir={self.directory}", f"--hosts={hosts}"]
        self.command.append(f"--vms={vms}")
        self.start()
        login = tomllib.loads((self.directory / "lqx.toml").read_text())["appliances"]["dev-1"]
        self.env = {
            k: v for k, v in os.environ.items() if not k.startswith(("LQX_", "TF_", "XDG_"))
        }
        self.env |= {f"LQX_{key.upper()}": value for key, value in login.items()}
        self.env |= {"HOME": str(home), "LQX_CONFIG": str(self.directory / "lqx.toml")}
        self.env |= {"CHECKPOINT_DISABLE": "1", "LC_ALL": "C.UTF-8"}
        self.env["PATH"] = f"{PROGRAMS}:{self.env['PATH']}"
        (home / "id_ed25519.pub").write_text(SSH_KEY + "\n")
        self.run("qemu-img create -q -f qcow2 debian.qcow2 8M")

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)
        while not (self.directory / "cluster.json").exists():
            assert self.process.poll() is None, "hostd-dev exited"
            time.sleep(0.05)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def run(self, script, status=0, cwd=None):
        """Runs a shell script and returns its standard output, or all output if it must fail."""
        command = ["bash", "-euo", "pipefail", "-c", script]
        options = {"env": self.env, "stdin": subprocess.DEVNULL, "capture_output": True}
        done = subprocess.run(command, cwd=cwd or self.home, text=True, **options)
        assert done.returncode == status, f"{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout + (done.stderr if status else "")

    def show(self, noun, name):
        return json.loads(self.run(f"lqx {noun} show '{name}' -o json"))

    def names(self, noun):
        listed = json.loads(self.run(f"lqx {noun} list -o json"))
        return sorted(it["name"] for it in listed)

    def add_pool_and_template(self):
        self.run("lqx pool create nas --nfs 127.0.0.1:/vms")
        self.run("lqx image upload debian.qcow2 --name cloud --kind disk")
        self.run("lqx template create debian --image cloud --memory 512M")

    def install(self, page):
        """Follows the first shell example of a manual page."""
        self.run(self.examples(page, "sh")[0], cwd=self.release)

    @staticmethod
    def examples(page, language):
        text = (REPOSITORY / "docs" / page).read_text()
        return re.findall(rf"^```{language}\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="session")
def release(tmp_path_factory):
    """Packs and unpacks a release whose boot images are empty files."""
    work = tmp_path_factory.mktemp("release")
    (work / "dist/pxe").mkdir(parents=True)
    for name in ["sbom.cdx.json", "limiquantix.iso", "limiquantix.efi", "pxe/boot.ipxe"]:
        (work / "dist" / name).touch()
    (work / "dist/integrations").symlink_to(os.environ["LQX_INTEGRATIONS"])
    # An unoptimised `lqx` is large, and the archive only needs its completions.
    (work / "lqx").write_text("#!/bin/sh\n")
    script = REPOSITORY / "image/release.sh"
    subprocess.run([script, "release", "lqx", "dist", "."], cwd=work, check=True)
    subprocess.run(["tar", "xf", "release.tar.gz"], cwd=work, check=True)
    return work / "release"


@pytest.fixture
def start_cluster(tmp_path_factory, release):
    started = []

    def start(hosts=1, vms=0):
        started.append(Cluster(tmp_path_factory.mktemp("home"), release, hosts, vms))
        return started[-1]

    yield start
    for cluster in started:
        cluster.stop()
