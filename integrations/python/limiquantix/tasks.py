"""Waits for long operations."""

import math
import time
from typing import Protocol
from uuid import UUID

from .api.tasks import task_get
from .client import AuthenticatedClient
from .errors import TaskFailed
from .models.task import Task
from .models.task_phase_failed import TaskPhaseFailed

POLL_SECONDS = 30


class Accepted(Protocol):
    """A reply that names a task."""

    @property
    def task(self) -> UUID: ...


def wait(
    client: AuthenticatedClient, task: Accepted | UUID | str, timeout: float | None = None
) -> Task:
    """Returns a task when it has succeeded. `task` is its ID, or the reply that names it.

    Raises `TaskFailed` if the task fails, and `TimeoutError` if it still runs after `timeout`
    seconds. The task itself continues then.
    """
    task_id = str(task if isinstance(task, UUID | str) else task.task)
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        seconds = math.ceil(max(0, min(POLL_SECONDS, deadline - time.monotonic())))
        state = task_get.sync(task_id, client=client, wait=seconds)
        if state is None:
            raise ValueError("the client must come from connect() or sign_in()")
        if isinstance(state.phase, TaskPhaseFailed):
            error = state.phase.failed.error
            raise TaskFailed(error.code.value, error.message, error.hint)
        if state.phase == "succeeded":
            return state
        if state.ended_at:
            raise TaskFailed(
                "unknown", f"task {task_id} ended as {state.phase}", "update this client"
            )
        if time.monotonic() >= deadline:
            raise TimeoutError(f"task {task_id} is still running after {timeout} s")
