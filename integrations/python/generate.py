"""Writes the Python client's source tree: the generated code, overlaid with `limiquantix/`."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import tomllib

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


def set_user_agent(client: Path) -> None:
    """Names the release in each request. Hosts take httpx's default for the client of 0.3.0."""
    version = tomllib.loads((HERE / "pyproject.toml").read_text())["project"]["version"]
    source, default = client.read_text(), "headers=self._headers,"
    if default not in source:
        raise ValueError(f"{client} does not contain `{default}`")
    named = f'headers={{"User-Agent": "limiquantix-python/{version}", **self._headers}},'
    client.write_text(source.replace(default, named))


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
    set_user_agent(out / "limiquantix/client.py")
    shutil.rmtree(out / "limiquantix/.ruff_cache", ignore_errors=True)
    shutil.copytree(HERE / "limiquantix", out / "limiquantix", dirs_exist_ok=True)
    shutil.copy(HERE / "pyproject.toml", out)
    shutil.copy(REPOSITORY / "LICENSE", out)


if __name__ == "__main__":
    generate(Path(sys.argv[1]))
