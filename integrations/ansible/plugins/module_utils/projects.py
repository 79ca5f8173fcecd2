"""Tells a project's own objects from those that other projects share with it."""

from __future__ import annotations

from .api import Api, Json

DEFAULT_PROJECT = "00000000-0000-0000-0000-000000000000"


def find_own(api: Api, kind: str, name: str) -> Json | None:
    """Finds an object in order to change it. The API also resolves a name to a shared object."""
    found = api.find(kind, name)
    if found is None or not found.get("shared") or found["id"] == name.lower():
        return found
    return found if found["project"] in own_projects(api) else None


def own_projects(api: Api) -> set[str]:
    """The IDs of the projects in which the API resolves this caller's names."""
    if api.project:
        # A grant on a VM lets its holder select the project, but not view it.
        selected = api.find("projects", api.project)
        return set() if selected is None else {selected["id"]}
    visible = {project["id"] for project in api.get("projects")["items"]}
    return {DEFAULT_PROJECT} if DEFAULT_PROJECT in visible else visible
