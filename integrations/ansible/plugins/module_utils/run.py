"""What every module does around its own work: options, check mode, diffs and errors."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ansible.module_utils.basic import AnsibleModule, env_fallback

from .api import Api, ApiError, Json, path

STATE = {"choices": ["present", "absent"], "default": "present"}
ACCEPT_RISK = {"type": "bool", "default": False}
PURGE = {"type": "bool", "default": False}
CONNECTION = {
    "address": {"required": True, "fallback": (env_fallback, ["LQX_ADDRESS"])},
    "token": {"required": True, "no_log": True, "fallback": (env_fallback, ["LQX_TOKEN"])},
    "fingerprint": {"required": True, "fallback": (env_fallback, ["LQX_FINGERPRINT"])},
    "project": {"fallback": (env_fallback, ["LQX_PROJECT"])},
    "timeout": {"type": "int", "default": 3600},
}


class Run:
    """One run of a module. Changes go through `change`, which check mode skips."""

    def __init__(self, module: AnsibleModule) -> None:
        self.params: Json = dict(module.params)
        self.check_mode: bool = module.check_mode
        self.api = Api(*(self.params[name] for name in CONNECTION))
        if self.params.get("accept_risk"):
            self.api.accept_risk()
        self.warn: Callable[[str], None] = module.warn
        self.changed = False
        self.diff: dict[str, Json] = {"before": {}, "after": {}}

    def change(self, method: str, target: str, body: Json | None = None) -> Json:
        if self.check_mode:
            self.changed = True
            return {}
        reply = self.api.request(method, target, body)
        # The cluster has changed even if the task fails.
        self.changed = True
        self.api.wait(reply.get("task"))
        return reply

    def delete(self, kind: str, found: Json, **flags: bool) -> None:
        """Deletes an object, or waits for the deletion that an interrupted run has begun."""
        if found["phase"] != "deleting":
            query = "&".join(f"{name}=1" for name, is_set in flags.items() if is_set)
            self.change("DELETE", path(kind, found["id"]) + (query and f"?{query}"))
            return
        self.changed = True
        if not self.check_mode:
            self.api.wait_until_deleted(kind, found["id"])

    def discard(self, kind: str, found: Json) -> None:
        """Deletes an object of a failed creation, and skips the trash if the caller may."""
        try:
            self.delete(kind, found, purge=True)
        except ApiError as error:
            # A host of 0.6.0 does not know the parameter.
            if error.code not in ("forbidden", "bad_request"):
                raise
            self.delete(kind, found)

    def differs(self, name: str, before: Any, after: Any) -> bool:
        """Whether an option is given and asks for a change, which the diff then shows."""
        if after is None or before == after:
            return False
        self.diff["before"][name], self.diff["after"][name] = before, after
        return True

    def changes(self, current: Json, wanted: Json) -> Json:
        """The wanted fields that differ from the current ones."""
        return {k: v for k, v in wanted.items() if self.differs(k, current.get(k), v)}

    def id_of(self, kind: str, name: str | None) -> str | None:
        """Resolves a name. In check mode, an earlier task may not have created the object."""
        if name is None:
            return None
        found = self.api.find(kind, name) if self.check_mode else self.api.get(kind, name)
        return name if found is None else str(found["id"])

    def existing(self, kind: str, name: str) -> Json | None:
        """Reads an object that must exist. In check mode, a missing one counts as a change."""
        if not self.check_mode:
            return self.api.get(kind, name)
        found = self.api.find(kind, name)
        self.changed |= found is None
        return found


def given(**fields: Any) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


def run(options: Json, work: Callable[[Run], Json], **rules: Any) -> None:
    module = AnsibleModule({**CONNECTION, **options}, supports_check_mode=True, **rules)
    state = None
    try:
        state = Run(module)
        result = work(state)
    except ApiError as error:
        module.fail_json(msg=str(error), code=error.code, changed=bool(state and state.changed))
    else:
        module.exit_json(changed=state.changed, diff=state.diff, **result)
