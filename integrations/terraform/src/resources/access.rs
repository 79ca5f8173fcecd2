//! Projects and grants.

use api::endpoints;

use super::noun::Noun;
use crate::schema::{id, name, number, reference, string};

pub fn project() -> Noun {
    let attributes = vec![
        id(),
        name(),
        string("description", "What the project is for.").default(""),
        number("quota_vcpus", "The limit of vCPUs.").at("quota.vcpus"),
        number("quota_memory_mib", "The limit of memory.").at("quota.memory_mib"),
        number("quota_storage_mib", "The limit of storage.").at("quota.storage_mib"),
        number("quota_floating_ips", "The limit of floating addresses.").at("quota.floating_ips"),
    ];
    let doc = "A tenant's objects and quotas.";
    Noun {
        create: Some(&endpoints::project_create.info),
        update: Some(&endpoints::project_update.info),
        delete: Some(&endpoints::project_delete.info),
        ..Noun::read_only("project", doc, attributes, &endpoints::project_get.info)
    }
}

pub fn grant() -> Noun {
    let attributes = vec![
        id(),
        reference("role_id", "The role.")
            .required()
            .replaces_if_unknown(),
        string("subject_kind", "Who gets the role.")
            .one_of(&["user", "group", "token"])
            .required()
            .replaces_if_unknown(),
        reference("subject_id", "The user, group or token.")
            .required()
            .replaces_if_unknown(),
        string("scope_kind", "Where the role applies.")
            .one_of(&["cluster", "project", "vm"])
            .required()
            .replaces_if_unknown(),
        reference("scope_id", "The project or VM.").replaces_if_unknown(),
    ];
    let doc = "Gives a user, group or token a role.";
    Noun {
        create: Some(&endpoints::grant_create.info),
        delete: Some(&endpoints::grant_delete.info),
        ..Noun::read_only("grant", doc, attributes, &endpoints::grant_get.info)
    }
}
