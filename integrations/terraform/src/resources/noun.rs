//! A resource whose attributes map directly to the fields of one kind of API object.

use api::endpoints::{Info, Method};
use async_trait::async_trait;
use serde_json::{Value, json};

use super::{Definition, Plan, Resource, changes, follow_project};
use crate::cluster::Cluster;
use crate::error::{Error, Result, found};
use crate::schema::{Attribute, from_reply, to_request};
use crate::value::text;

pub struct Noun {
    pub definition: Definition,
    pub get: &'static Info,
    pub create: Option<&'static Info>,
    pub update: Option<&'static Info>,
    pub delete: Option<&'static Info>,
    /// Sets the attribute `shared`.
    pub share: Option<&'static Info>,
    /// Whether the project is selected by a header and changed by a move, instead of by a field.
    pub movable: bool,
    /// Attributes of which the configuration must set exactly one.
    pub one_of: &'static [&'static str],
    /// Fields that an update takes and a creation does not.
    pub update_only: &'static [&'static str],
    /// Rewrites a reply to the shape of a request.
    pub reshape: fn(&mut Value, prior: &Value),
}

impl Noun {
    pub fn read_only(
        name: &'static str,
        doc: &'static str,
        attributes: Vec<Attribute>,
        get: &'static Info,
    ) -> Self {
        Self {
            definition: Definition {
                name,
                doc,
                attributes,
            },
            get,
            create: None,
            update: None,
            delete: None,
            share: None,
            movable: false,
            one_of: &[],
            update_only: &[],
            reshape: |_, _| {},
        }
    }

    pub fn request(&self, state: &Value) -> Value {
        let mut request = to_request(&self.definition.attributes, state);
        if let Some(fields) = request.as_object_mut() {
            fields.retain(|field, _| field != "shared" && !(self.movable && field == "project"));
        }
        request
    }

    /// The request that turns `prior` into `state`, or `None` if no field changes.
    fn update_request(&self, endpoint: &Info, prior: &Value, state: &Value) -> Option<Value> {
        let (before, after) = (self.request(prior), self.request(state));
        if before == after {
            return None;
        }
        if endpoint.method == Method::Put {
            return Some(after);
        }
        // A `PATCH` replaces each field that it names, and `{}` resets a group of settings.
        let mut patch = json!({});
        for field in self
            .definition
            .attributes
            .iter()
            .filter_map(Attribute::top_field)
        {
            if before[field] != after[field] {
                patch[field] = match &after[field] {
                    Value::Null if before[field].is_object() => json!({}),
                    value => value.clone(),
                };
            }
        }
        Some(patch)
    }

    /// Applies the attributes that have endpoints of their own.
    pub async fn move_and_share(
        &self,
        cluster: &Cluster,
        prior: &Value,
        state: &Value,
    ) -> Result<()> {
        let id = text(&state["id"]);
        if self.movable && !prior.is_null() {
            follow_project(cluster, prior, state, &[(self.definition.name, id)]).await?;
        }
        if let Some(share) = self.share
            && changes("shared", prior, state)
            && (state["shared"] == true || !prior.is_null())
        {
            cluster
                .change(share, &[id], &json!({"shared": state["shared"]}))
                .await?;
        }
        Ok(())
    }

    fn require(&self, endpoint: Option<&'static Info>, verb: &str) -> Result<&'static Info> {
        endpoint.ok_or_else(|| Error::Config(format!("cannot {verb} a {}", self.definition.name)))
    }
}

#[async_trait]
impl Resource for Noun {
    fn definition(&self) -> &Definition {
        &self.definition
    }

    fn validate(&self, config: &Value) -> Result<()> {
        let values = || self.one_of.iter().map(|name| &config[name]);
        let known = values().filter_map(crate::value::given).count();
        if known > 1 || (!self.one_of.is_empty() && values().all(Value::is_null)) {
            return Err(Error::Config(format!(
                "set exactly one of `{}`",
                self.one_of.join("`, `")
            )));
        }
        Ok(())
    }

    async fn read(&self, cluster: &Cluster, key: &str, prior: &Value) -> Result<Value> {
        let mut reply = cluster.get(self.get, &[key]).await?;
        (self.reshape)(&mut reply, prior);
        Ok(from_reply(&self.definition.attributes, &reply))
    }

    async fn create(&self, cluster: &Cluster, state: &mut Value) -> Result<()> {
        let endpoint = self.require(self.create, "create")?;
        let (mut request, mut rest) = (self.request(state), json!({}));
        for field in self.update_only {
            if let Some(value) = request.as_object_mut().and_then(|it| it.remove(*field)) {
                rest[field] = value;
            }
        }
        let reply = cluster.send(endpoint, &[], &request).await?;
        state["id"] = reply.get("object").unwrap_or(&reply)["id"].clone();
        cluster.wait(&reply["task"]).await?;
        if rest != json!({}) {
            let endpoint = self.require(self.update, "update")?;
            cluster
                .change(endpoint, &[text(&state["id"])], &rest)
                .await?;
        }
        self.move_and_share(cluster, &Value::Null, state).await
    }

    async fn update(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        let (prior, state) = (&plan.prior, &plan.planned);
        let endpoint = self.require(self.update, "update")?;
        if let Some(request) = self.update_request(endpoint, prior, state) {
            cluster
                .change(endpoint, &[text(&prior["id"])], &request)
                .await?;
        }
        self.move_and_share(cluster, prior, state).await
    }

    async fn delete(&self, cluster: &Cluster, plan: &mut Plan) -> Result<()> {
        let prior = &plan.prior;
        let endpoint = self.require(self.delete, "delete")?;
        found(
            cluster
                .change(endpoint, &[text(&prior["id"])], &Value::Null)
                .await,
        )
        .map(drop)
    }
}
