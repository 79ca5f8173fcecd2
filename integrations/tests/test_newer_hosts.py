"""The Python client and the Ansible modules read values that only a newer host sends."""

import importlib
import json
import uuid
from types import SimpleNamespace

import httpx
import pytest
from conftest import REPOSITORY

ID = str(uuid.UUID(int=1))
TASK = {"id": ID, "kind": "vm_start", "object": ID, "phase": "running", "progress": 0}
TASK |= {"created_at": 1, "revision": 1}
FAILED = {"failed": {"error": {"code": "later", "message": "the cause", "hint": "the remedy"}}}
# The phases that a host reports for one task, and the code of the error that ends the wait.
WAITS = [
    ([{"phase": "later"}, {"phase": {"later": {}}}, {"phase": "succeeded"}], None),
    ([{"phase": FAILED}], "later"),
    ([{"phase": "later", "ended_at": 2}], "unknown"),
]


@pytest.fixture
def limiquantix(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "target/python")
    importlib.import_module("limiquantix.models")
    return importlib.import_module("limiquantix")


@pytest.fixture
def ansible(monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "integrations/ansible")
    return lambda name: importlib.import_module(f"plugins.module_utils.{name}")


def test_every_enum_keeps_an_unknown_value(limiquantix):
    schemas = json.loads((REPOSITORY / "api/openapi.json").read_text())["components"]["schemas"]
    for name in (name for name, it in schemas.items() if "enum" in it):
        enum = getattr(limiquantix.models, name)
        later = enum("later")
        assert isinstance(later, enum) and later not in list(enum)
        assert later == later.value == str(later) == "later"


@pytest.mark.parametrize("phase", ["later", {"later": {"why": 1}}, FAILED])
def test_a_model_with_unknown_values_is_read_and_written_whole(limiquantix, phase):
    sent = TASK | {"kind": "later", "phase": phase}
    task = limiquantix.models.Task.from_dict(sent)
    assert task.kind == "later" and task.to_dict() == sent


def test_a_known_variant_keeps_its_type(limiquantix):
    task = limiquantix.models.Task.from_dict(TASK | {"phase": "succeeded"})
    assert task.phase is limiquantix.models.TaskPhaseType1.SUCCEEDED


def code_of(error_type, wait):
    try:
        wait()
    except error_type as error:
        return error.code
    return None


@pytest.mark.parametrize(("replies", "code"), WAITS)
def test_the_python_client_waits_until_a_task_ends(limiquantix, replies, code):
    replies = iter(replies)
    transport = httpx.MockTransport(lambda _: httpx.Response(200, json=TASK | next(replies)))
    settings = {"token": "t", "httpx_args": {"transport": transport}}
    client = limiquantix.AuthenticatedClient("https://host.invalid", **settings)
    assert code_of(limiquantix.TaskFailed, lambda: limiquantix.wait(client, ID)) == code
    assert next(replies, None) is None


@pytest.mark.parametrize(("replies", "code"), WAITS)
def test_ansible_waits_until_a_task_ends(ansible, replies, code):
    api, replies = ansible("api"), iter(replies)
    host = SimpleNamespace(timeout=60, request=lambda *_: TASK | next(replies))
    assert code_of(api.ApiError, lambda: api.Api.wait(host, ID)) == code
    assert next(replies, None) is None


def test_ansible_does_not_take_an_unknown_phase_for_stopped(ansible):
    assert ansible("power").power_of({"phase": "later"}) == "running"
