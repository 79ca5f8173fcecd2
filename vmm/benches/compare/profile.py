"""Samples all CPUs of the benchmark's host with perf, while a workload runs."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from .host import SHARED, Process

PERIOD_NS = 250_000
PROFILES = SHARED / "profiles"
NUMBERS = count(1)


@contextmanager
def profiled(title: str) -> Iterator[None]:
    """The samples are stamped with the monotonic clock, like the client's gaps."""
    if not PROFILES.exists():
        PROFILES.mkdir()
        # Not earlier, so that it includes the modules that the VMMs have loaded.
        (PROFILES / "kallsyms").write_bytes(Path("/proc/kallsyms").read_bytes())
    name = f"{next(NUMBERS):03}-" + re.sub(r"\W+", "-", title.lower())
    data = Path("/run/perf.data")
    options = f"-a -k monotonic -e cpu-clock:I -c {PERIOD_NS} -m 1024 -B -N --no-bpf-event"
    perf = Process("perf", "record", *options.split(), "-o", data, "sh", "-c", "echo SAMPLING; cat")
    try:
        perf.wait_for("SAMPLING")
        yield
        perf.finish()
    finally:
        perf.kill()
    (PROFILES / name).write_bytes(data.read_bytes())
    data.unlink()
