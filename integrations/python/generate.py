"""Writes the Python client's source tree: the generated code, overlaid with `limiquantix/`."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent

SETTINGS = {
    "post_hooks": ["ruff format --isolated --quiet ."],
    # The generator drops the replies whose types it does not know.
    "content_type_overrides": {
        "application/openmetrics-text": "text/plain",
        "application/x-pem-file": "text/plain",
        "image/png": "application/octet-stream",
    },
}


def open_unions(schemas: dict[str, Any]) -> None:
    """Makes the generated code keep an unknown variant as the string or dictionary that it is."""
    for schema in schemas.values():
        if "oneOf" in schema:
            schema["oneOf"].append({})


def open_enums(schemas: dict[str, Any], models: Path) -> None:
    """Derives the named enums from `OpenEnum`. The others select a variant, and stay closed."""
    closed = {name for name, schema in schemas.items() if "enum" in schema}
    for model in models.glob("*.py"):
        source = model.read_text()
        found = re.search(r"^class (\w+)\(StrEnum\):", source, re.MULTILINE)
        if found and found[1] in closed:
            closed.remove(found[1])
            source = source.replace("from enum import StrEnum", "from ..enums import OpenEnum")
            model.write_text(source.replace("(StrEnum):", "(OpenEnum):"))
    if closed:
        raise ValueError(f"the generator wrote no `StrEnum` for {sorted(closed)}")


def generate(out: Path) -> None:
    document = json.loads((REPOSITORY / "api/openapi.json").read_text())
    # Without a documented error reply, a refusal raises an exception instead of being returned.
    for operations in document["paths"].values():
        for operation in operations.values():
            operation["responses"].pop("default", None)
    schemas = document["components"]["schemas"]
    open_unions(schemas)
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    (out / "openapi.json").write_text(json.dumps(document))
    (out / "generator.json").write_text(json.dumps(SETTINGS))
    command = ["openapi-python-client", "generate", "--meta=none", "--fail-on-warning"]
    command += ["--path=openapi.json", "--config=generator.json", "--output-path=limiquantix"]
    subprocess.run(command, cwd=out, check=True)
    open_enums(schemas, out / "limiquantix/models")
    shutil.rmtree(out / "limiquantix/.ruff_cache", ignore_errors=True)
    shutil.copytree(HERE / "limiquantix", out / "limiquantix", dirs_exist_ok=True)
    shutil.copy(HERE / "pyproject.toml", out)
    shutil.copy(REPOSITORY / "LICENSE", out)


if __name__ == "__main__":
    generate(Path(sys.argv[1]))
