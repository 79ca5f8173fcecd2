"""Writes the Python client's source tree: the generated code, overlaid with `limiquantix/`."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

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


def generate(out: Path) -> None:
    document = json.loads((REPOSITORY / "api/openapi.json").read_text())
    # Without a documented error reply, a refusal raises an exception instead of being returned.
    for operations in document["paths"].values():
        for operation in operations.values():
            operation["responses"].pop("default", None)
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    (out / "openapi.json").write_text(json.dumps(document))
    (out / "generator.json").write_text(json.dumps(SETTINGS))
    command = ["openapi-python-client", "generate", "--meta=none", "--fail-on-warning"]
    command += ["--path=openapi.json", "--config=generator.json", "--output-path=limiquantix"]
    subprocess.run(command, cwd=out, check=True)
    shutil.rmtree(out / "limiquantix/.ruff_cache", ignore_errors=True)
    shutil.copytree(HERE / "limiquantix", out / "limiquantix", dirs_exist_ok=True)
    shutil.copy(HERE / "pyproject.toml", out)
    shutil.copy(REPOSITORY / "LICENSE", out)


if __name__ == "__main__":
    generate(Path(sys.argv[1]))
