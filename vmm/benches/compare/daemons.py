"""Two real daemons, which migrate the guest with TLS, a Raft commit and the sandbox."""

import hashlib
import json
import uuid
from pathlib import Path
from typing import Any

from .host import INITRD, KERNEL, SIDE_CPUS, WORK, Lan, Process, sh, wait_until
from .job import INSTALLS, BenchError
from .vmms import CMDLINE, MAC, MEMORY_MIB, Migration, Migrator, request, throttle_in

# The testbed's timings: by default, a busy emulated host would be taken for a dead one.
RAFT_ARGUMENTS = "lqx.heartbeat_ms=500 lqx.election_ms=5000"


class Daemon:
    def __init__(self, program: str, lan: Lan, number: int, join: dict[str, str]) -> None:
        self.name = f"{lan.bridge}-{number}"
        self.last_line = 0
        directory = WORK / self.name
        self.socket = directory / "run/lqx/api.sock"
        for name in ("state", "data", "run"):
            (directory / name).mkdir(parents=True)
        settings = f"""
            install = "{INSTALLS[number]}"
            host = "{uuid.uuid4()}"
            name = "{self.name}"
            network.nic = "eth0"
            network.address.static.address = "10.8.0.{number + 1}/24"
        """
        settings += "".join(f'join.{key} = "{value}"\n' for key, value in join.items())
        (directory / "state/host.toml").write_text(settings)
        (directory / "cmdline").write_text(f"lqx.install={INSTALLS[number]} {RAFT_ARGUMENTS}")
        cgroup = f"/sys/fs/cgroup/{self.name}"
        sh(f"""
            mount -t tmpfs run {directory}/run
            cp {program} {directory}/run/hostd
            echo +cpu +cpuset +memory +pids +hugetlb >/sys/fs/cgroup/cgroup.subtree_control
            mkdir {cgroup}
            echo {SIDE_CPUS[number][0]}-{SIDE_CPUS[number][-1]} >{cgroup}/cpuset.cpus
            ip netns add {self.name}
            ip link add {self.name} master {lan.bridge} up type veth peer eth0 netns {self.name}
        """)
        script = Path(__file__).with_name("daemon.sh")
        namespaces = (
            f"nsenter --net=/run/netns/{self.name} unshare --mount --uts --pid --mount-proc"
        )
        enter_cgroup = f'echo 0 >{cgroup}/cgroup.procs; exec unshare --cgroup sh "$0" {directory}'
        self.process = Process(
            *namespaces.split(), "--kill-child", "sh", "-ec", enter_cgroup, script
        )

    def call(self, method: str, path: str, body: object = None) -> Any:
        return request(self.socket, method, f"/api/v1/{path}", body)

    def is_ready(self) -> bool:
        if self.process.child.poll() is not None:
            raise BenchError("a daemon has exited")
        try:
            return self.socket.exists() and self.call("GET", "health")["ready"] is True
        except (BenchError, OSError):
            return False

    def finish(self, accepted: Any) -> Any:
        """Waits for the task of a request, and returns it."""
        while (task := self.call("GET", f"tasks/{accepted['task']}?wait=60"))["phase"] == "running":
            pass
        if task["phase"] != "succeeded":
            raise BenchError(f"a task failed: {task}")
        return task

    def new_steps(self) -> str:
        """The steps of the pauses that were logged since the last call."""
        lines = self.call("GET", f"system/logs?since={self.last_line}")["items"]
        self.last_line = max((line["seq"] for line in lines), default=self.last_line)
        return "\n".join(line["message"] for line in lines if "steps=" in line["message"])

    def upload(self, kind: str, file: Path) -> None:
        content = file.read_bytes()
        image = {"name": kind, "kind": kind, "host": self.name, "size_bytes": len(content)}
        digest = hashlib.sha256(content).hexdigest()
        created = self.call("POST", "images", {**image, "sha256": digest})
        self.call("PUT", f"images/{kind}/content", content)
        self.finish(created)


class Cluster(Migrator):
    def __init__(self, program: str, lan: Lan, downtime_ms: int) -> None:
        self.program = program
        self.lan = lan
        self.downtime_ms = downtime_ms
        self.daemons: list[Daemon] = []
        self.side = 0

    def boot(self) -> None:
        join: dict[str, str] = {}
        for number in (0, 1):
            self.daemons.append(daemon := Daemon(self.program, self.lan, number, join))
            wait_until(f"{daemon.name} is ready", daemon.is_ready)
            if not join:
                token = daemon.call("POST", "join-tokens", {})
                join = {key: token[key] for key in ("address", "fingerprint")}
                join["token"] = token["secret"]
        first = self.daemons[0]

        def both_are_up() -> bool:
            hosts = first.call("GET", "hosts")["items"]
            return sum(host["phase"] == "up" and "voting" in host for host in hosts) == 2

        wait_until("the second host has joined", both_are_up)
        first.upload("kernel", KERNEL)
        first.upload("initrd", INITRD)
        network = {"name": "lan", "kind": {"uplink": {"uplink": "eth0"}}}
        first.finish(first.call("POST", "networks", network))
        vm = {
            "name": "guest",
            "host": first.name,
            "memory": MEMORY_MIB,
            "vcpus": 1,
            "cpu": "host",
            "boot": {"kernel": {"kernel": "kernel", "initrd": "initrd", "cmdline": CMDLINE}},
            "nics": [{"network": "lan", "mac": MAC}],
            "migration_downtime_ms": self.downtime_ms,
        }
        first.call("POST", "vms", vm)
        first.finish(first.call("POST", "vms/guest/start"))

    def prepare(self) -> None:
        def is_possible() -> bool:
            plan = self.daemons[0].call("GET", "vms/guest/migration-plan")
            return plan.get("blocker") is None

        wait_until("the VM can migrate", is_possible)

    def migrate(self, downtime_ms: int) -> Migration:
        self.side = 1 - self.side
        first, to = self.daemons[0], self.daemons[self.side].name
        record = first.finish(first.call("POST", "vms/guest/migrate", {"to": to}))["migration"]
        return Migration(record["downtime_ms"], record["total_ms"], json.dumps(record))

    def review(self, migration: Migration) -> tuple[float | None, str]:
        sent, received = (self.daemons[side].new_steps() for side in (1 - self.side, self.side))
        return throttle_in(received), f"{migration.details}\n{sent}\n{received}"

    def stop(self) -> str:
        return "".join(daemon.process.kill() for daemon in self.daemons)
