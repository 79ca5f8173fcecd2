//! The provider's resources, and what each must implement.

mod access;
mod backups;
mod images;
mod networks;
mod noun;
mod pools;
mod vm;
mod volumes;

use api::endpoints::{self, Info};
use async_trait::async_trait;
use serde_json::{Value, json};

use self::noun::Noun;
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::replace::Path;
use crate::schema::{Attribute, flag, id, name, number, project, reference, string};
use crate::value::{given, text};

pub const ACCEPT_RISK: &str = "If this is meant, set `accept_risk = true` for one apply.";

pub struct Definition {
    /// The name without the provider's prefix.
    pub name: &'static str,
    pub doc: &'static str,
    pub attributes: Vec<Attribute>,
}

/// A change that is being planned or applied. `prior` is null for a new object.
#[derive(Default)]
pub struct Plan {
    pub config: Value,
    pub prior: Value,
    /// The view that `prior` was made from. It can have further fields than the state.
    pub seen: Value,
    pub planned: Value,
    /// The attributes whose change replaces the object.
    pub replaced_by: Vec<Path>,
    pub warnings: Vec<String>,
}

impl Plan {
    /// Whether the plan creates an object, possibly in place of `prior`.
    pub fn creates(&self) -> bool {
        self.prior.is_null() || !self.replaced_by.is_empty()
    }

    /// Announces a refusal. An error would also stop a destroy, for which Terraform first makes an
    /// ordinary plan that the provider cannot tell from others.
    pub fn warn_of(&mut self, refusal: &Error) {
        let warning = format!("The apply will fail: {refusal}. {}", refusal.detail());
        self.warnings.push(warning.trim_end().to_owned());
    }

    /// Announces what a request would need consent for, and whether the apply fails for that.
    async fn warn_of_risks(
        &mut self,
        cluster: &Cluster,
        endpoint: &Info,
        parameters: Value,
        body: &Value,
    ) {
        for risk in cluster.risks(endpoint, parameters, body).await {
            match self.planned["accept_risk"] == true {
                true => self.warnings.push(format!("Accepted risk: {risk}.")),
                false => self.warn_of(&Error::Config(risk).advise(ACCEPT_RISK)),
            }
        }
    }
}

#[async_trait]
pub trait Resource: Send + Sync {
    fn definition(&self) -> &Definition;

    /// Checks the rules that involve several attributes. Values can be unknown.
    fn validate(&self, _config: &Value) -> Result<()> {
        Ok(())
    }

    /// Adjusts the plan that the schema implies.
    async fn plan(&self, _cluster: &Cluster, _plan: &mut Plan) {}

    /// Refuses a change. The plan warns of that, and the apply fails before it changes the object.
    fn check(&self, _plan: &Plan) -> Result<()> {
        Ok(())
    }

    /// Refuses to destroy or replace the object. The plan fails, because an apply would first
    /// destroy the objects that depend on this one. The check is repeated before `delete`.
    async fn check_destroy(&self, _cluster: &Cluster, _id: &str) -> Result<()> {
        Ok(())
    }

    /// Reads an object by ID or name. `prior` is its state, if there is one.
    async fn read(&self, cluster: &Cluster, key: &str, prior: &Value) -> Result<Value>;

    /// Completes the view of a refresh with what only the earlier view `seen` can show.
    async fn compare(
        &self,
        _cluster: &Cluster,
        _prior: &Value,
        _seen: &Value,
        _view: &mut Value,
    ) -> Result<()> {
        Ok(())
    }

    /// Completes the view of an object that is being imported.
    async fn adopt(&self, _cluster: &Cluster, _view: &mut Value) -> Result<()> {
        Ok(())
    }

    /// Creates the object. Writes its ID to `state` as soon as it exists, so that Terraform
    /// records the object even if a later step fails.
    async fn create(&self, cluster: &Cluster, state: &mut Value) -> Result<()>;

    async fn update(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()>;

    /// Deletes the object. An object that is already gone is no error.
    async fn delete(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()>;
}

pub fn managed() -> Vec<Box<dyn Resource>> {
    vec![
        Box::new(vm::Vm::new()),
        Box::new(volumes::Volume::new()),
        Box::new(images::Image::new()),
        Box::new(networks::network()),
        Box::new(networks::security_group()),
        Box::new(pools::pool()),
        Box::new(pools::resource_pool()),
        Box::new(access::project()),
        Box::new(access::grant()),
        Box::new(backups::schedule()),
    ]
}

/// The kinds of objects that resources refer to, and that have only a data source.
pub fn unmanaged() -> Vec<Box<dyn Resource>> {
    let source = |noun, doc, get, more: Vec<Attribute>| {
        let attributes = [vec![id(), name()], more].concat();
        Box::new(Noun::read_only(noun, doc, attributes, get)) as Box<dyn Resource>
    };
    let host = vec![
        string("phase", "Whether the host is up."),
        string("zone", "The host's failure zone."),
        number("cpus", "The number of logical CPUs.").at("inventory.cpus"),
        number("memory_mib", "The installed memory.").at("inventory.memory"),
    ];
    let template = vec![
        project(),
        string("os", "The guest operating system."),
        number("vcpus", "The number of vCPUs."),
        number("memory_mib", "The memory size."),
    ];
    vec![
        source("host", "A host.", &endpoints::host_get.info, host),
        source(
            "template",
            "A VM template.",
            &endpoints::template_get.info,
            template,
        ),
        source(
            "backup_target",
            "A backup target.",
            &endpoints::backup_target_get.info,
            vec![],
        ),
        source("user", "A user.", &endpoints::user_get.info, vec![]),
        source(
            "group",
            "A group of users.",
            &endpoints::group_get.info,
            vec![],
        ),
        source("role", "A role.", &endpoints::role_get.info, vec![]),
    ]
}

/// Whether the plan gives the attribute another known value.
fn changes(name: &str, prior: &Value, planned: &Value) -> bool {
    !crate::value::is_unknown(&planned[name]) && prior[name] != planned[name]
}

/// Moves objects, given by kind and ID, if the plan names another project.
async fn follow_project(
    cluster: &Cluster,
    prior: &Value,
    planned: &Value,
    objects: &[(&str, &str)],
) -> Result<()> {
    let project = &planned["project_id"];
    if given(project).is_some() && *project != prior["project_id"] {
        let objects = objects
            .iter()
            .map(|(kind, id)| json!({"kind": kind, "object": id}));
        let body = json!({"objects": objects.collect::<Value>()});
        cluster
            .change(&endpoints::project_move.info, &[text(project)], &body)
            .await?;
    }
    Ok(())
}

fn accept_risk() -> Attribute {
    let doc = "Allow a change that ends a VM's high availability, scheduled backups or encryption.";
    flag("accept_risk", doc).optional().unmapped().remembered()
}

/// The host of an object, which only its creation can choose.
fn first_host() -> Attribute {
    reference(
        "host_id",
        "The host that stores the data at first. Default: chosen by the cluster.",
    )
}
