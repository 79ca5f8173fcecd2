"""Creates a volume, on its own or as a VM's boot disk."""

from __future__ import annotations

from .api import ApiError
from .run import MIB, Run, given


def create_volume(
    run: Run, name: str, size: int | None, image: str | None, pool: str | None, host: str | None
) -> None:
    if size is None:
        if image is None:
            raise ApiError("invalid", f"the new volume {name} needs a size or an image")
        found = run.existing("images", image) or {"size_bytes": MIB}
        size = -(-(found.get("virtual_bytes") or found["size_bytes"]) // MIB)
    request = given(name=name, size=size, from_image=image, pool=pool, host=host)
    run.change("POST", "/volumes", request)
