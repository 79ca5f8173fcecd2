"""Creates or moves a volume, on its own or as a VM's boot disk."""

from __future__ import annotations

import itertools

from .api import ApiError, Json, path
from .run import Run, given
from .sizes import MIB, mib

NAME_MAX = 63


def check_place(options: Json) -> None:
    # `mutually_exclusive` would also refuse `local: false`.
    if options["local"] and options["pool"]:
        raise ApiError("invalid", "set either `pool` or `local`")


def create_volume(
    run: Run, name: str, size: int | None, host: str | None, for_vm: str | None = None
) -> None:
    image, pool = run.params["image"], run.params["pool"]
    if size is None:
        if image is None:
            raise ApiError("invalid", f"the new volume {name} needs a size or an image")
        found = run.existing("images", image) or {"size_bytes": MIB}
        size = -(-(found.get("virtual_bytes") or found["size_bytes"]) // MIB)
    request = given(name=name, size=size, from_image=image, pool=pool, host=host, for_vm=for_vm)
    flags = given(**{flag: run.params[flag] or None for flag in ("encrypted", "local")})
    run.change("POST", "/volumes", request | flags)


def move_volume(run: Run, volume: Json, pool: str | None = None) -> None:
    """Gives a volume its pool and encryption with at most one copy. `""` is local storage."""
    current = {"pool": volume.get("pool") or "", "encrypted": volume.get("encrypted", False)}
    if changes := run.changes(current, {"pool": pool, "encrypted": run.params["encrypted"]}):
        request = {"pool": current["pool"]} | changes
        request["pool"] = request["pool"] or None
        run.change("POST", path("volumes", volume["id"], "move"), given(**request))


def boot_volume(run: Run, vm: Json) -> tuple[str, Json | None]:
    """`VM-boot` or the next free name, or the volume that an interrupted run created for the VM."""
    for number in itertools.count(1):
        suffix = "-boot" if number == 1 else f"-boot-{number}"
        name = vm["name"][: NAME_MAX - len(suffix)] + suffix
        volume = run.api.find("volumes", name)
        if volume is None or volume.get("created_for") == vm["id"]:
            break
    return name, volume


def create_boot_volume(run: Run, vm: Json, may_move: bool) -> str:
    """Returns the ID of a diskless VM's boot volume, on a host that the VM can use it from."""
    name, volume = boot_volume(run, vm)
    size = mib(run.params["disk_size"])
    try:
        if volume is None:
            create_volume(run, name, size, vm["host"], vm["id"])
    except ApiError as error:
        # The VM was placed without its disk, so its host may lack the space or the pool.
        is_misplaced = error.code in ("exhausted", "not_ready")
        if not (may_move and is_misplaced) or run.api.find("volumes", name):
            raise
        create_volume(run, name, size, None, vm["id"])
    volume = run.api.get("volumes", name)
    if may_move and volume["host"] != vm["host"]:
        moved = run.change("POST", path("vms", vm["id"], "move"), {"host": volume["host"]})
        run.api.wait(moved.get("migration_task"))
    return str(volume["id"])


def usable_pools(run: Run) -> list[Json]:
    """The pools in which the caller can create volumes. A project's member cannot view pools."""
    return list(run.api.get("sessions", "current", "access").get("pools", []))
