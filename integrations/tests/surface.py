"""Describes the interface of each integration, in the format of the fixtures in `compat/`.

A surface maps each item to its properties. A release's items and properties must remain, and a
released item must not gain a property that begins with `needs=`.
"""

import contextlib
import enum
import importlib
import inspect
import json
import pkgutil
import runpy
from unittest.mock import patch

import attrs
import yaml


def render(surface):
    return "".join(" ".join([item, *sorted(surface[item])]) + "\n" for item in sorted(surface))


def broken(recorded, surface):
    """The differences that can break a user of the recorded surface."""
    found = []
    for item, *released in map(str.split, recorded.splitlines()):
        if item not in surface:
            found.append(f"{item} was removed")
            continue
        lost, added = set(released) - surface[item], surface[item] - set(released)
        found += [f"{item} lost {it}" for it in sorted(lost) if not it.startswith("needs=")]
        found += [f"{item} gained {it}" for it in sorted(added) if it.startswith("needs=")]
    return found


def parameters(function):
    found = set()
    for position, it in enumerate(inspect.signature(function).parameters.values()):
        is_variadic = it.kind in (it.VAR_POSITIONAL, it.VAR_KEYWORD)
        if it.default is it.empty and not is_variadic:
            found.add(f"needs={it.name}")
        if it.kind is it.POSITIONAL_OR_KEYWORD:
            found.add(f"{position}={it.name}")
        found.add(it.name)
    return found


def python_class(path, cls):
    if issubclass(cls, enum.Enum):
        return {path: {f"{it.name}={it.value}" for it in cls}}
    members = {name: it for name, it in vars(cls).items() if not name.startswith("_")}
    # The OpenAPI test decides which fields of a model may become required.
    if path.startswith("limiquantix.models."):
        return {path: set(members)}
    surface = {path: set(members) | {f"base={it.__name__}" for it in cls.__mro__[1:-1]}}
    if attrs.has(cls) or "__init__" in vars(cls):
        surface[f"{path}()"] = parameters(cls)
    methods = {name: it for name, it in members.items() if inspect.isfunction(it)}
    return surface | {f"{path}.{name}()": parameters(it) for name, it in methods.items()}


def python():
    """The importable package `limiquantix`: its exports, models and operations."""
    surface = {}
    for module in ["limiquantix", "limiquantix.errors", "limiquantix.models", "limiquantix.types"]:
        names = vars(importlib.import_module(module))
        own = [name for name, it in names.items() if getattr(it, "__module__", "") == module]
        for name in names.get("__all__", own):
            path, it = f"{module}.{name}", names[name]
            if inspect.isclass(it):
                surface |= python_class(path, it)
            else:
                surface[path] = parameters(it) if inspect.isfunction(it) else set()
    operations = importlib.import_module("limiquantix.api").__path__
    for module in pkgutil.walk_packages(operations, "limiquantix.api."):
        for name, it in vars(importlib.import_module(module.name)).items():
            if name.startswith(("sync", "asyncio")):
                surface[f"{module.name}.{name}"] = parameters(it)
    return surface


def ansible_options(path, options):
    surface = {path: {f"needs={name}" for name, it in options.items() if it.get("required")}}
    for name, option in options.items():
        found = {f"type={option.get('type', 'str')}"}
        found |= {f"choice={it}" for it in option.get("choices", [])}
        found |= {f"env={it['name']}" for it in option.get("env", [])}
        found |= {f"env={it}" for it in option.get("fallback", (None, []))[1]}
        for key in {"default", "elements", "no_log"} & option.keys():
            found.add(f"{key}={json.dumps(option[key], separators=(',', ':'))}")
        for spelling in [name, *option.get("aliases", [])]:
            item = f"{path}.{spelling}"
            surface |= ansible_options(item, option.get("options", {}))
            surface[item] |= found
    return surface


def ansible():
    """The importable package `plugins`: the options that the modules and the inventory accept."""
    surface = {}
    for module in pkgutil.iter_modules(importlib.import_module("plugins.modules").__path__):
        with (
            patch("plugins.module_utils.run.AnsibleModule") as started,
            patch("plugins.module_utils.run.Run", side_effect=SystemExit),
            contextlib.suppress(SystemExit),
        ):
            runpy.run_module(f"plugins.modules.{module.name}", run_name="__main__")
        surface |= ansible_options(module.name, started.call_args.args[0])
        results = yaml.safe_load(runpy.run_module(f"plugins.modules.{module.name}")["RETURN"])
        surface[module.name] |= {f"returns={it}" for it in results}
    inventory = yaml.safe_load(importlib.import_module("plugins.inventory.vms").DOCUMENTATION)
    return surface | ansible_options("inventory.vms", inventory["options"])


def terraform_attributes(path, attributes):
    surface = {path: {f"needs={name}" for name, it in attributes.items() if it.get("required")}}
    for name, attribute in attributes.items():
        nested, item = attribute.get("nested_type", {}), f"{path}.{name}"
        surface |= terraform_attributes(item, nested.get("attributes", {}))
        kind = nested.get("nesting_mode") or attribute["type"]
        surface[item].add("type=" + json.dumps(kind, separators=(",", ":")).replace('"', ""))
        surface[item] |= {it for it in ["computed", "sensitive"] if attribute.get(it)}
        if attribute.get("required") or attribute.get("optional"):
            surface[item].add("settable")
    return surface


def terraform(schemas):
    """The provider in the output of `tofu providers schema -json`."""
    (schema,) = json.loads(schemas)["provider_schemas"].values()
    blocks = {"provider": schema["provider"], **schema["resource_schemas"]}
    blocks |= {f"data.{name}": it for name, it in schema["data_source_schemas"].items()}
    surface = {}
    for name, it in blocks.items():
        surface |= terraform_attributes(name, it["block"]["attributes"])
    return surface
