"""Creates a VM, has Packer provision it, copies it to a template and deletes it.

template.pkr.hcl runs this script with its variables as Base64-encoded JSON.
"""

import base64
import contextlib
import hashlib
import ipaddress
import json
import os
import re
import secrets
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

GUEST = Path(__file__).resolve().parent / "guest"
POLL_SECONDS = 0.5
# A wait survives API errors for this long, which covers a leader election or a daemon restart.
OUTAGE_SECONDS = 60


class BuildError(Exception):
    """The build cannot continue."""


class CommandError(BuildError):
    """A program failed."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


def main() -> int:
    # On an interrupt, Packer kills this process and exits without running an
    # error-cleanup-provisioner. The work is therefore done by a child that outlives both.
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os.setsid()
    with tempfile.TemporaryDirectory(prefix="lqx-packer-") as work:
        build = Build(json.loads(base64.b64decode(sys.argv[1])), Path(work))
        status = 0
        try:
            build.run()
        except (BuildError, OSError) as error:
            say(f"Error: {error}")
            status = 1
        finally:
            if not build.clean_up():
                status = 1
        return status


class Build:
    """One build. Its temporary objects have a random name, so it never deletes another's."""

    def __init__(self, settings: dict[str, Any], work: Path) -> None:
        self.settings, self.work = settings, work
        self.vm = f"packer-{secrets.token_hex(6)}"
        self.answer_cd = f"{self.vm}-answers"
        self.timeout = f"--timeout={settings['timeout_seconds']}"
        self.needs_cleanup = False
        self.unfinished_template: str | None = None

    def run(self) -> None:
        self.check()
        self.create_vm()
        if self.settings["iso"]:
            self.install()
        self.boot()
        self.packer(self.address(), "build", "-color=false", "-except=generalize.*")
        # A provisioner may have rebooted the guest into another address.
        self.packer(self.address(), "build", "-color=false", "-only=generalize.*")
        say("Shutting down the guest")
        lqx("vm", "stop", self.vm, "--no-force", "--no-wait")
        self.wait("the guest to shut down", self.has_shut_down)
        self.create_template()

    def check(self) -> None:
        """Finds mistakes before anything is created."""
        if bool(self.settings["cloud_image"]) == bool(self.settings["iso"]):
            raise BuildError("set either `cloud_image` or `iso`")
        if self.settings["answer_files"] and not self.settings["iso"]:
            raise BuildError("`answer_files` requires `iso`")
        if not re.fullmatch(r"(.+:[0-9]+)?", self.settings["socks_proxy"]):
            raise BuildError("`socks_proxy` must be HOST:PORT")
        name = self.settings["name"]
        try:
            lqx("template", "show", "--", name)
        except CommandError as error:
            # Any other refusal than "not found" also stops the next request.
            if error.status != 1:
                raise
        else:
            raise BuildError(f"template `{name}` already exists; rename it or choose another name")
        lqx("network", "show", "--", self.settings["network"])
        key = ["-t", "ed25519", "-N", "", "-C", "limiquantix-packer", "-f", f"{self.work}/key"]
        capture("ssh-keygen", *key)
        self.packer("unknown.invalid", "validate")

    def create_vm(self) -> None:
        settings = self.settings
        if settings["iso"]:
            media = [f"--cdrom={import_image(settings['iso'], 'iso')}"]
        else:
            media = [f"--image={import_image(settings['cloud_image'], 'disk')}"]
        self.needs_cleanup = True
        if settings["answer_files"]:
            media.append(f"--cdrom={self.upload_answer_cd()}")
        say(f"Creating VM {self.vm}")
        options = self.options("network", "vcpus", "memory", "disk_size", "notes")
        if not any(it.partition("=")[0] == "--os" for it in settings["vm_options"]):
            options.append("--os=linux")
        options += [*media, "--tag=packer", self.timeout, *settings["vm_options"]]
        lqx("vm", "create", self.vm, *options)

    def upload_answer_cd(self) -> str:
        files, cd = self.work / "answers", f"{self.work}/answers.iso"
        files.mkdir()
        for file in map(Path, self.settings["answer_files"]):
            if (files / file.name).exists():
                raise BuildError(f"`answer_files` has two files named `{file.name}`")
            shutil.copyfile(file, files / file.name)
        label = self.settings["answer_label"]
        capture("xorriso", "-as", "mkisofs", "-J", "-r", "-V", label, "-o", cd, str(files))
        return str(lqx("image", "upload", cd, f"--name={self.answer_cd}")["id"])

    def install(self) -> None:
        lqx("vm", "start", self.vm, self.timeout)
        say(f"Waiting for the installer to power off; watch it with `lqx vm display {self.vm}`")
        self.wait("the installer to power off", self.has_shut_down)
        for drive, _ in enumerate(lqx("vm", "show", self.vm)["cdroms"]):
            lqx("vm", "cdrom", self.vm, str(drive), "--eject")

    def boot(self) -> None:
        """Starts the guest with a cloud-init seed that admits Packer."""
        config: dict[str, Any] = {"user": {"name": "packer", "sudo": "ALL=(ALL) NOPASSWD:ALL"}}
        if self.settings["cloud_image"] and not self.settings["ip"]:
            # The agent reports the address that DHCP assigned.
            config["packages"] = ["qemu-guest-agent"]
            config["runcmd"] = [["systemctl", "start", "qemu-guest-agent"]]
        (self.work / "user-data").write_text(f"#cloud-config\n{json.dumps(config)}\n")
        seed = [f"--ssh-key={self.work}/key.pub", f"--user-data={self.work}/user-data"]
        lqx("vm", "cloud-init", "set", self.vm, *seed, *self.options("ip", "gateway", "dns"))
        lqx("vm", "start", self.vm, self.timeout)
        say("Waiting for the guest's address")

    def address(self) -> str:
        return str(self.wait("the guest agent to report an address", self.find_address))

    def find_address(self) -> str | None:
        vm = lqx("vm", "show", self.vm)
        if vm["phase"] in ("stopped", "failed"):
            raise stopped_unexpectedly(vm)
        nic = vm["nics"][0]
        static = [*self.settings["ip"].split(","), nic.get("address") or ""]
        if address := first_usable(static):
            return address
        try:
            interfaces = lqx("vm", "agent", self.vm).get("interfaces", [])
        except CommandError:
            return None
        # Container bridges and tunnels are ignored, unless the guest has changed its MAC address.
        own = [it for it in interfaces if it.get("mac") == nic["mac"]] or interfaces
        return first_usable([it["address"] for each in own for it in each.get("addresses", [])])

    def has_shut_down(self) -> bool:
        """Whether the guest powered itself off. After any other stop, its disk may be corrupt."""
        vm = lqx("vm", "show", self.vm)
        if vm["phase"] not in ("stopped", "failed"):
            return False
        if vm["last_exit"] != "guest_power_off":
            raise stopped_unexpectedly(vm)
        return True

    def packer(self, host: str, *arguments: str) -> None:
        proxy_host, _, proxy_port = self.settings["socks_proxy"].rpartition(":")
        ssh = {
            "host": host,
            "key_file": f"{self.work}/key",
            "timeout": f"{self.settings['timeout_seconds']}s",
            "proxy_host": proxy_host,
            "proxy_port": int(proxy_port or 0),
        }
        variables = self.work / "ssh.pkrvars.json"
        variables.write_text(json.dumps({"lqx_ssh": ssh}))
        # With the outer Packer's cookie, the inner one would act as a plugin.
        os.environ.pop("PACKER_PLUGIN_MAGIC_COOKIE", None)
        stream("packer", *arguments, f"-var-file={variables}", str(GUEST))

    def create_template(self) -> None:
        name = self.settings["name"]
        say(f"Copying the VM to template {name}")
        template = lqx("template", "create", f"--from-vm={self.vm}", "--no-wait", "--", name)
        self.unfinished_template = template["id"]
        template = self.wait("the disk copy", self.copied_template)
        if template["phase"] != "ready":
            raise BuildError(f"could not create the template: {template['condition']['cause']}")
        self.unfinished_template = None
        say(f"Template {name} is ready (ID {template['id']})")

    def copied_template(self) -> Any:
        template = lqx("template", "show", str(self.unfinished_template))
        return None if template["phase"] == "creating" else template

    def clean_up(self) -> bool:
        """Deletes what the build created, except for a finished template and the source image."""
        if not self.needs_cleanup:
            return True
        say(f"Deleting VM {self.vm}")
        steps: list[Callable[[], None]] = [
            self.delete_unfinished_template,
            lambda: self.delete("vm", self.vm),
            # `vm delete --volumes` could also delete a volume that `vm_options` attached.
            lambda: self.delete("volume", f"{self.vm}-disk0"),
            lambda: self.delete("image", self.answer_cd),
        ]
        errors = []
        for step in steps:
            try:
                step()
            except BuildError as error:
                errors.append(f"Could not clean up after {self.vm}: {error}\n")
        if errors:
            say("".join(errors).rstrip())
            # After an interrupt, nobody reads the output.
            Path(f"{self.vm}.log").write_text("".join(errors))
        return not errors

    def delete_unfinished_template(self) -> None:
        if self.unfinished_template:
            # Neither the template nor the VM can be deleted during the copy.
            self.wait("the disk copy", self.copied_template, interruptible=False)
            discard("template", self.unfinished_template)

    def delete(self, noun: str, name: str) -> None:
        for found in [it for it in lqx(noun, "list") if it["name"] == name]:
            if noun == "vm":
                # A stopped VM refuses this. If the VM keeps running, the deletion reports it.
                with contextlib.suppress(CommandError):
                    lqx("vm", "power-off", found["id"])
            discard(noun, found["id"], self.timeout)

    def options(self, *names: str) -> list[str]:
        """The `lqx` options for those of the named variables that are set."""
        values = {name.replace("_", "-"): self.settings[name] for name in names}
        return [
            f"--{name}={','.join(value) if isinstance(value, list) else value}"
            for name, value in values.items()
            if value not in ("", [])
        ]

    def wait(self, what: str, probe: Callable[[], Any], interruptible: bool = True) -> Any:
        """Returns the first true result of `probe`."""
        started = answered = time.monotonic()
        while True:
            try:
                if result := probe():
                    return result
                answered = time.monotonic()
            except CommandError:
                if time.monotonic() - answered > OUTAGE_SECONDS:
                    raise
            if time.monotonic() - started > self.settings["timeout_seconds"]:
                raise BuildError(f"timed out waiting for {what}")
            if interruptible:
                sleep_unless_interrupted(POLL_SECONDS)
            else:
                time.sleep(POLL_SECONDS)


def discard(noun: str, *arguments: str) -> None:
    """Deletes a temporary object. Without the `destroy` action, it goes to the trash."""
    try:
        lqx(noun, "delete", "--purge", *arguments)
    except CommandError as error:
        # Status 1 is a refusal, and 2 comes from an `lqx` that has no trash.
        if error.status not in (1, 2):
            raise
        lqx(noun, "delete", *arguments)


def import_image(source: str, kind: str) -> str:
    """Returns the ID of an image. A file is uploaded unless an image has the same contents."""
    if not os.path.isfile(source):
        try:
            return str(lqx("image", "show", "--", source)["id"])
        except CommandError as error:
            raise BuildError(f"`{source}` is neither a file nor a usable image\n{error}") from None
    digest = hashlib.sha256()
    with open(source, "rb") as file:
        while chunk := file.read(1 << 20):
            digest.update(chunk)
    for image in lqx("image", "list"):
        if (image["sha256"], image["kind"], image["phase"]) == (digest.hexdigest(), kind, "ready"):
            say(f"Using image {image['name']}")
            return str(image["id"])
    # Distributions publish new contents under the same file name.
    words = re.findall("[a-z0-9]+", Path(source).stem.lower()[:40])
    name = "-".join([*words, digest.hexdigest()[:12]])
    say(f"Uploading image {name}")
    stream(
        "lqx", "image", "upload", "-o", "table", f"--kind={kind}", f"--name={name}", "--", source
    )
    return str(lqx("image", "show", name)["id"])


def first_usable(candidates: list[str]) -> str | None:
    """The first address that leads to another machine, preferring IPv4."""
    usable = []
    for text in candidates:
        with contextlib.suppress(ValueError):
            it = ipaddress.ip_interface(text).ip
            if not (it.is_loopback or it.is_link_local or it.is_unspecified or it.is_reserved):
                usable.append(it)
    return str(min(usable, key=lambda it: it.version)) if usable else None


def stopped_unexpectedly(vm: Any) -> BuildError:
    cause = vm["condition"]["cause"] if vm["condition"] else json.dumps(vm["last_exit"])
    return BuildError(f"the VM stopped unexpectedly: {cause}")


def lqx(*arguments: str) -> Any:
    output = capture("lqx", "--output=json", *arguments)
    return json.loads(output) if output.strip() else None


def capture(*command: str) -> str:
    """Runs a program to its end even after an interrupt, so that the cleanup sees its result."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise CommandError(done.stderr.strip() or f"`{command[0]}` failed", done.returncode)
    return done.stdout


def stream(*command: str) -> None:
    """Runs a program whose output the user sees, and stops it after an interrupt."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        try:
            while process.poll() is None:
                sleep_unless_interrupted(0.05)
        finally:
            process.terminate()
    if process.returncode:
        raise CommandError(f"`{' '.join(command[:2])}` failed", process.returncode)


def sleep_unless_interrupted(seconds: float) -> None:
    """Packer's exit closes the pipe that it reads our output from, which `poll` reports."""
    output = select.poll()
    output.register(sys.stdout, 0)
    if output.poll(seconds * 1000):
        raise BuildError("interrupted")


def say(message: str) -> None:
    with contextlib.suppress(BrokenPipeError):
        os.write(sys.stdout.fileno(), f"{message}\n".encode())


if __name__ == "__main__":
    sys.exit(main())
