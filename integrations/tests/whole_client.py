"""Checks that a generated Python client has every operation, and that every module imports."""

import importlib
import json
import pkgutil
import sys
from pathlib import Path

source = Path(sys.argv[1])
sys.path.insert(0, str(source))
sys.dont_write_bytecode = True
package = importlib.import_module("limiquantix")
modules = {it.name for it in pkgutil.walk_packages(package.__path__, "limiquantix.")}
for name in modules:
    importlib.import_module(name)

document = json.loads((Path(__file__).resolve().parents[2] / "api/openapi.json").read_text())
operations = [it for methods in document["paths"].values() for it in methods.values()]
expected = {f"limiquantix.api.{it['tags'][0]}.{it['operationId']}" for it in operations}
assert len(expected) > 250
assert expected <= modules, sorted(expected - modules)

# A model imports the models of its fields only when it is parsed.
for model in (source / "limiquantix/models").glob("*.py"):
    for line in model.read_text().splitlines():
        if line.strip().startswith("from ..models."):
            assert "limiquantix." + line.split()[1].lstrip(".") in modules, f"{model}: {line}"
