//! Answers Terraform's calls for every resource and data source.
//!
//! A resource's private data is the view of the object that its state was made from; see
//! [`plan::refresh`].

use std::collections::BTreeMap;
use std::sync::OnceLock;

use api::endpoints;
use api::projects::DEFAULT_PROJECT;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::cluster::{self, Cluster};
use crate::error::{Error, Result, found};
use crate::protocol::{
    ApplyResponse, AttributePath, ChangeRequest, Diagnostic, Diagnostics, ImportRequest,
    ImportResponse, PlanResponse, SEVERITY_ERROR, SEVERITY_WARNING, SchemaResponse,
    ServerCapabilities, Step, UpgradeRequest, ValueRequest, ValueResponse,
};
use crate::resources::{self, ACCEPT_RISK, Definition, Plan, Resource};
use crate::schema::{self, Attribute, conform};
use crate::value::{decode, encode, fill, given, text};
use crate::{plan, replace};

pub struct Provider {
    resources: BTreeMap<String, Box<dyn Resource>>,
    /// The resources, and the kinds of objects that can only be looked up.
    data_sources: BTreeMap<String, Box<dyn Resource>>,
    cluster: OnceLock<Cluster>,
    interrupted: CancellationToken,
}

impl Provider {
    pub fn new() -> Self {
        let named = |it: Box<dyn Resource>| (format!("limiquantix_{}", it.definition().name), it);
        let readable = resources::managed()
            .into_iter()
            .chain(resources::unmanaged());
        Self {
            resources: resources::managed().into_iter().map(named).collect(),
            data_sources: readable.map(named).collect(),
            cluster: OnceLock::new(),
            interrupted: CancellationToken::new(),
        }
    }

    pub fn schemas(&self) -> SchemaResponse {
        let describe = |all: &BTreeMap<String, Box<dyn Resource>>,
                        of: fn(&Definition) -> Vec<Attribute>| {
            let definitions = all.iter().map(|(name, it)| (name.clone(), it.definition()));
            (definitions.map(|(name, it)| (name, schema::describe(it.doc, &of(it))))).collect()
        };
        SchemaResponse {
            provider: Some(schema::describe(
                "A limiquantix cluster.",
                &cluster::settings(),
            )),
            resources: describe(&self.resources, |it| it.attributes.clone()),
            data_sources: describe(&self.data_sources, data_source_attributes),
            capabilities: Some(ServerCapabilities { plan_destroy: true }),
        }
    }

    pub fn configure(&self, request: &ValueRequest) -> Diagnostics {
        let cluster = decode(request.value.as_ref())
            .and_then(|config| Cluster::new(&config, self.interrupted.clone()));
        let outcome = cluster.map(|cluster| _ = self.cluster.set(cluster));
        Diagnostics {
            diagnostics: errors(outcome.err()),
        }
    }

    /// Ends the waits of all calls in progress.
    pub fn interrupt(&self) {
        self.interrupted.cancel();
    }

    pub fn validate(&self, request: &ValueRequest) -> Diagnostics {
        let outcome = self.resource(&request.type_name).and_then(|resource| {
            let config = decode(request.value.as_ref())?;
            schema::validate(&resource.definition().attributes, &config)?;
            resource.validate(&config)
        });
        Diagnostics {
            diagnostics: errors(outcome.err()),
        }
    }

    /// Reads a stored state. Attributes that were added since then are null until the refresh.
    pub fn upgrade(&self, request: &UpgradeRequest) -> ValueResponse {
        respond(self.resource(&request.type_name).and_then(|resource| {
            if request.version != 0 {
                return Err(Error::Config(
                    "a newer provider wrote this state".to_owned(),
                ));
            }
            let stored = request.raw_state.as_ref().map_or(&[][..], |it| &it.json);
            let stored =
                serde_json::from_slice(stored).map_err(|e| Error::Decode(e.to_string()))?;
            Ok((
                conform(&resource.definition().attributes, &stored),
                Value::Null,
            ))
        }))
    }

    pub async fn refresh(&self, request: ValueRequest) -> ValueResponse {
        let outcome = async {
            let resource = self.resource(&request.type_name)?;
            let prior = decode(request.value.as_ref())?;
            self.read(resource, &prior, &seen(&request.private)).await
        };
        respond(outcome.await)
    }

    pub async fn plan(&self, request: ChangeRequest) -> PlanResponse {
        let outcome = async {
            let (resource, cluster) = (self.resource(&request.type_name)?, self.cluster()?);
            let attributes = &resource.definition().attributes;
            let mut plan = decode_plan(attributes, &request)?;
            plan.planned = plan::complete(attributes, &plan.config, &plan.prior);
            if !plan.config.is_null() {
                finish_plan(resource, cluster, &mut plan).await?;
            }
            // With `-replace`, only the private data names the object that is destroyed.
            if (plan.config.is_null() || plan.creates())
                && let Some(id) = plan.prior["id"].as_str().or(plan.seen["id"].as_str())
            {
                resource.check_destroy(cluster, id).await?;
            }
            // The approved plan has shown its warnings.
            if cluster.run.is_applying() {
                plan.warnings.clear();
            }
            Ok(PlanResponse {
                planned: encode(&plan.planned),
                requires_replace: plan.replaced_by.into_iter().map(attribute_path).collect(),
                private: request.private,
                diagnostics: warnings(plan.warnings),
            })
        };
        outcome.await.unwrap_or_else(|error| PlanResponse {
            diagnostics: errors(Some(error)),
            ..PlanResponse::default()
        })
    }

    pub async fn apply(&self, request: ChangeRequest) -> ApplyResponse {
        // Unless the change replaces them, the prior state and its private data still hold.
        let mut response = ApplyResponse {
            state: request.prior.clone(),
            private: request.private.clone(),
            diagnostics: Vec::new(),
        };
        let mut record = |(state, seen): (Value, Value)| {
            (response.state, response.private) = (encode(&state), private(&seen));
        };
        let mut plan = Plan::default();
        let outcome = self.change(&request, &mut plan, &mut record).await;
        response.diagnostics = warnings(plan.warnings);
        response.diagnostics.extend(errors(outcome.err()));
        response
    }

    /// Applies a change, and records what exists afterwards even if the change fails.
    async fn change(
        &self,
        request: &ChangeRequest,
        plan: &mut Plan,
        record: &mut (dyn FnMut((Value, Value)) + Send),
    ) -> Result<()> {
        let (resource, cluster) = (self.resource(&request.type_name)?, self.cluster()?);
        let attributes = &resource.definition().attributes;
        cluster.run.begin_applying();
        *plan = decode_plan(attributes, request)?;
        if plan.planned.is_null() {
            let id = text(&plan.prior["id"]);
            resource.check_destroy(cluster, id).await?;
            resource.delete(cluster, plan).await?;
            record((Value::Null, Value::Null));
            return Ok(());
        }
        resource.check(plan)?;
        if plan.prior.is_null() {
            let state = &mut plan.planned;
            let cluster = cluster.in_project(&state["project_id"])?;
            let outcome = resource.create(&cluster, state).await;
            if given(&state["id"]).is_some() {
                let mut partial = state.clone();
                fill(&mut partial, &Value::Null);
                record((partial, Value::Null));
            }
            outcome.map_err(|error| advise_import(error, state))?;
        } else {
            let consenting = cluster.accepting_risk(plan.planned["accept_risk"] == true);
            let outcome = resource.update(&consenting, plan).await;
            // If this read fails too, the prior state stays, and the next refresh corrects it.
            if outcome.is_err()
                && let Ok(partial) = self.read(resource, &plan.prior, &plan.seen).await
                && !partial.0.is_null()
            {
                record(partial);
            }
            outcome.map_err(|error| match error.reason() {
                Some("risk_not_accepted") => error.advise(ACCEPT_RISK),
                _ => error,
            })?;
        }
        let mut state = plan.planned.take();
        let current = resource.read(cluster, text(&state["id"]), &state).await?;
        let filled = plan::refresh(attributes, &state, &Value::Null, &current);
        fill(&mut state, &filled);
        record((state, current));
        Ok(())
    }

    pub async fn import(&self, request: ImportRequest) -> ImportResponse {
        let outcome = async {
            let (resource, cluster) = (self.resource(&request.type_name)?, self.cluster()?);
            let mut current = resource.read(cluster, &request.id, &Value::Null).await?;
            if current["shared"] == true && current["id"] != request.id {
                check_own_project(cluster, &current).await?;
            }
            resource.adopt(cluster, &mut current).await?;
            let attributes = &resource.definition().attributes;
            Ok(ValueRequest {
                value: encode(&plan::refresh(
                    attributes,
                    &Value::Null,
                    &Value::Null,
                    &current,
                )),
                private: private(&current),
                type_name: request.type_name.clone(),
            })
        };
        match outcome.await {
            Ok(imported) => ImportResponse {
                imported: vec![imported],
                diagnostics: Vec::new(),
            },
            Err(error) => ImportResponse {
                imported: Vec::new(),
                diagnostics: errors(Some(error)),
            },
        }
    }

    pub async fn look_up(&self, request: ValueRequest) -> ValueResponse {
        let outcome = async {
            let source = (self.data_sources.get(&request.type_name))
                .ok_or_else(|| Error::Decode(format!("unknown type {}", request.type_name)))?;
            let config = decode(request.value.as_ref())?;
            let (Some(key), None) = (match config["id"].as_str() {
                None => (config["name"].as_str(), None),
                id => (id, config["name"].as_str()),
            }) else {
                return Err(Error::Config("set either `id` or `name`".to_owned()));
            };
            let cluster = self.cluster()?.in_project(&config["project_id"])?;
            let mut current = source.read(&cluster, key, &Value::Null).await?;
            for (name, value) in config.as_object().into_iter().flatten() {
                if !value.is_null() {
                    current[name] = value.clone();
                }
            }
            let attributes = &source.definition().attributes;
            Ok((conform(attributes, &current), Value::Null))
        };
        respond(outcome.await)
    }

    /// Returns an object's new state and its view. Both are null if the object is gone.
    async fn read(
        &self,
        resource: &dyn Resource,
        prior: &Value,
        seen: &Value,
    ) -> Result<(Value, Value)> {
        let (attributes, cluster) = (&resource.definition().attributes, self.cluster()?);
        let current = found(resource.read(cluster, text(&prior["id"]), prior).await)?;
        let Some(mut current) = current else {
            return Ok((Value::Null, Value::Null));
        };
        resource.compare(cluster, prior, seen, &mut current).await?;
        Ok((plan::refresh(attributes, prior, seen, &current), current))
    }

    fn resource(&self, name: &str) -> Result<&dyn Resource> {
        let resource = self.resources.get(name).map(AsRef::as_ref);
        resource.ok_or_else(|| Error::Decode(format!("unknown type {name}")))
    }

    fn cluster(&self) -> Result<&Cluster> {
        (self.cluster.get())
            .ok_or_else(|| Error::Config("the provider is not configured".to_owned()))
    }
}

fn decode_plan(attributes: &[Attribute], request: &ChangeRequest) -> Result<Plan> {
    Ok(Plan {
        config: conform(attributes, &decode(request.config.as_ref())?),
        prior: conform(attributes, &decode(request.prior.as_ref())?),
        seen: seen(&request.private),
        planned: conform(attributes, &decode(request.planned.as_ref())?),
        ..Plan::default()
    })
}

/// Adds the replacements and the warnings to the plan of a configured object.
async fn finish_plan(resource: &dyn Resource, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
    let attributes = &resource.definition().attributes;
    if !plan.prior.is_null() {
        replace::decide(cluster, attributes, plan).await?;
    }
    resource.plan(cluster, plan).await;
    if replace::is_certain(plan) {
        cluster.run.replace(text(&plan.prior["id"]));
    }
    let ignored = plan::without_effect(attributes, &plan.prior, &plan.planned);
    if !plan.creates() && !ignored.is_empty() {
        plan.warnings.push(format!(
            "Changing `{}` has no effect on an object that exists.",
            ignored.join("`, `")
        ));
    }
    if let Err(refusal) = resource.check(plan) {
        // A replacement would destroy the object before its successor is refused. Terraform plans
        // that successor without a prior state, but with the private data.
        if plan.creates() && !plan.seen.is_null() {
            return Err(refusal);
        }
        plan.warn_of(&refusal);
    }
    Ok(())
}

fn attribute_path(path: replace::Path) -> AttributePath {
    let step = |name: &str| Step {
        attribute_name: name.to_owned(),
    };
    AttributePath {
        steps: path.into_iter().map(step).collect(),
    }
}

/// Refuses an object that a name has found only because another project shares it.
async fn check_own_project(cluster: &Cluster, object: &Value) -> Result<()> {
    let selected = cluster.client.project().map(ToString::to_string);
    let path = [selected.as_deref().unwrap_or(DEFAULT_PROJECT)];
    match found(cluster.get(&endpoints::project_get.info, &path).await)? {
        Some(project) if project["id"] != object["project_id"] => {
            let error = Error::Config(format!(
                "{} belongs to another project than {}",
                object["name"], project["name"]
            ));
            Err(error
                .advise("Use a data source. To manage the shared object, import it by its ID."))
        }
        _ => Ok(()),
    }
}

fn data_source_attributes(definition: &Definition) -> Vec<Attribute> {
    let convert = |attribute: &Attribute| match attribute.name {
        "id" | "name" | "project_id" => attribute.clone().read_only().chosen(),
        _ => attribute.clone().read_only(),
    };
    definition.attributes.iter().map(convert).collect()
}

fn advise_import(error: Error, state: &Value) -> Error {
    match error.code() {
        Some(api::ErrorCode::Exists) if given(&state["id"]).is_none() => error.advise(
            "Choose another name. If an earlier run was killed before it recorded this object, \
             import the object by its name, or delete it.",
        ),
        _ => error,
    }
}

fn seen(private: &[u8]) -> Value {
    // Without the earlier view, a refresh only reports the API's own spelling.
    serde_json::from_slice(private).unwrap_or_default()
}

fn private(seen: &Value) -> Vec<u8> {
    match seen {
        Value::Null => Vec::new(),
        seen => seen.to_string().into_bytes(),
    }
}

fn respond(outcome: Result<(Value, Value)>) -> ValueResponse {
    match outcome {
        Ok((state, seen)) => ValueResponse {
            value: encode(&state),
            diagnostics: Vec::new(),
            private: private(&seen),
        },
        Err(error) => ValueResponse {
            diagnostics: errors(Some(error)),
            ..ValueResponse::default()
        },
    }
}

fn warnings(all: Vec<String>) -> Vec<Diagnostic> {
    let warning = |summary: String| Diagnostic {
        severity: SEVERITY_WARNING,
        summary,
        detail: String::new(),
    };
    all.into_iter().map(warning).collect()
}

fn errors(error: Option<Error>) -> Vec<Diagnostic> {
    Vec::from_iter(error.map(|error| Diagnostic {
        severity: SEVERITY_ERROR,
        summary: error.to_string(),
        detail: error.detail(),
    }))
}
