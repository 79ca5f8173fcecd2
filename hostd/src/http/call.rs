//! One call on its way: who asks for what, with which parameters, and how it is answered.

use std::sync::{Arc, Mutex, mpsc};

use api::costs::ACCEPT_RISK_HEADER;
use api::endpoints::Info;
use api::ids::{ProjectId, RequestId};
use api::names::{Name, Ref};
use api::{ApiError, ErrorCode};
use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use hostd_state::records::Problem;
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, Feature, Idempotency, Meta, Outcome, Refused, State};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::context::{Context, Services};
use super::error::{bad_request, internal};
use super::{kept_volumes, transient};
use crate::auth::write_limits::Budget;
use crate::auth::{Caller, Origin, audit, token};
use crate::cluster::ProposeError;

/// A call that was let through.
pub struct Call {
    /// What all calls share.
    pub context: Arc<Context>,
    /// What is asked for.
    pub endpoint: &'static Info,
    /// Who asks.
    pub caller: Caller,
    /// From where.
    pub from: Origin,
    /// Its id.
    pub request: RequestId,
    /// Ends when the daemon goes down; long replies watch it.
    pub shutdown: CancellationToken,
    /// The caller's token, if all hosts accept it in a command.
    pub(super) acting_token: Option<api::ids::TokenId>,
    pub(super) admission: super::admission::Admission,
    pub(super) path: Vec<(String, String)>,
    pub(super) query: Vec<(&'static str, u64)>,
    pub(super) filter: super::listing::Filter,
    pub(super) headers: HeaderMap,
    pub(super) idempotency: Option<Idempotency>,
    /// The body of a JSON request, whole.
    pub(super) json: Bytes,
    /// The body of an upload. Behind a lock because a body may move between threads but not be shared.
    pub(super) stream: Mutex<Option<Body>>,
    pub(super) upgrade: Option<WebSocketUpgrade>,
    /// In a dry run, receives the command in place of the cluster.
    pub(super) dry_run: Option<mpsc::Sender<(Meta, Command)>>,
}

impl Call {
    /// A call of another endpoint by the same caller, without parameters or a body.
    pub(super) fn inner(
        &self,
        endpoint: &'static Info,
        admission: super::admission::Admission,
    ) -> Result<Self, ApiError> {
        Ok(Self {
            context: self.context.clone(),
            endpoint,
            caller: self.caller.clone(),
            from: self.from,
            request: self.request,
            shutdown: self.shutdown.clone(),
            acting_token: self.acting_token,
            admission,
            path: Vec::new(),
            query: Vec::new(),
            filter: super::listing::Filter::parse(&axum::http::Uri::default())?,
            headers: HeaderMap::new(),
            idempotency: None,
            json: Bytes::new(),
            stream: Mutex::new(None),
            upgrade: None,
            dry_run: None,
        })
    }

    /// The host's services. Fails in the installer.
    pub(super) fn services(&self) -> Result<&Services, ApiError> {
        self.context.services()
    }

    /// A part of the path.
    pub fn param(&self, name: &str) -> &str {
        let found = self.path.iter().find(|(param, _)| param == name);
        found.map_or("", |(_, value)| value)
    }

    /// A part of the path that is a name or an id.
    pub fn reference(&self, name: &str) -> Result<Ref, ApiError> {
        let text = self.param(name);
        text.parse()
            .map_err(|e| bad_request(format!("`{text}` is not a valid name or ID: {e}")))
    }

    /// A part of the path that is an id.
    pub fn id<T: std::str::FromStr>(&self, name: &str) -> Result<T, ApiError> {
        let text = self.param(name);
        text.parse()
            .map_err(|_| bad_request(format!("`{text}` is not a valid ID")))
    }

    /// A query parameter.
    pub fn query(&self, name: &str) -> Option<u64> {
        self.query
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| *value)
    }

    /// The JSON body, within its declared limits.
    pub fn body<T: DeserializeOwned + Serialize>(&self) -> Result<T, ApiError> {
        // serde would take a list for a struct, field by field.
        if self.json.trim_ascii_start().first() != Some(&b'{') {
            return Err(bad_request("the request body is not a JSON object"));
        }
        let json = crate::inputs::spelling::request(&self.json)?;
        let request = serde_json::from_slice(&json)
            .map_err(|error| super::body::unreadable(&json, &error))?;
        super::body::check_nulls(self.endpoint, &self.json)?;
        self.check_limits(&request)?;
        Ok(request)
    }

    /// Refuses a request with a field outside its limit. A handler that expands the body calls
    /// this again.
    pub(super) fn check_limits(&self, request: &impl Serialize) -> Result<(), ApiError> {
        // The parsed request is measured, because serde accepts several forms of one value.
        super::body::check_parsed(self.endpoint, serde_json::to_vec(request))
    }

    /// Finds something in the agreed state, by the reference in the path, and gives its view and the revision.
    pub fn look<T>(&self, look: impl FnOnce(&State) -> T) -> Result<(T, u64), ApiError> {
        Ok(self
            .context
            .cluster()?
            .read(|state| (look(state), state.revision())))
    }

    /// Fills in the omitted fields of a request in the call's project.
    pub(super) fn complete(
        &self,
        defaults: impl FnOnce(&State, ProjectId) -> Result<(), Refused>,
    ) -> Result<(), ApiError> {
        Ok(self
            .look(|state| defaults(state, self.admission.project))?
            .0?)
    }

    /// Commits a command, with the audit record of this call about `object`. Waits briefly for
    /// anything that the cluster is still preparing.
    pub async fn propose(
        &self,
        object: &str,
        command: Command,
    ) -> Result<(u64, Outcome), ApiError> {
        if let Some(commands) = &self.dry_run {
            // The error only ends the handler. The dry run reads the command instead.
            let _ = commands.send((self.meta(), command));
            return Err(ApiError::new(
                ErrorCode::Internal,
                "the dry run has ended",
                "",
            ));
        }
        let (cluster, budget) = (self.context.cluster()?, self.budget());
        let guarded = command.may_need_consent()
            && self
                .headers
                .get(ACCEPT_RISK_HEADER)
                .is_none_or(|it| it != "1")
            && cluster.read(|state| state.has(Feature::Consent));
        // A small request can make a large command, such as the deployment of 100 VMs.
        let bytes = serde_json::to_vec(&command).map_or(0, |json| json.len());
        budget.charge(bytes.saturating_sub(self.json.len()));
        let deadline = Instant::now() + transient::WAIT_MAX;
        let merged_by = Instant::now() + kept_volumes::WAIT_MAX;
        loop {
            let meta = Meta {
                guarded,
                request: self.idempotency.clone(),
                audit: Some(self.audit_record(object, "ok")),
                ..self.meta()
            };
            let proposal = Box::pin(cluster.propose(meta, command.clone()));
            match budget.in_flight(bytes, proposal).await? {
                Err(ProposeError::Refused(refused)) if refused.is_transient() => {
                    if !Box::pin(transient::passes(self, &command, deadline)).await? {
                        return Err(refused.into());
                    }
                }
                Err(ProposeError::Refused(refused))
                    if refused.trashed_vm.is_some() && Instant::now() < merged_by =>
                {
                    let merge = kept_volumes::merge(self, object, &command, refused, merged_by);
                    Box::pin(merge).await?;
                }
                decided => return Ok(decided?),
            }
        }
    }

    pub(super) fn budget(&self) -> Budget {
        self.context.auth.writes.budget(&self.caller, self.from)
    }

    /// Proposes a change to an object's name or settings, and returns the revision.
    pub(super) async fn edit(&self, object: &str, change: Edit) -> Result<u64, ApiError> {
        let change = Box::new(change);
        Ok(self.propose(object, Command::Edit { change }).await?.0)
    }

    /// Proposes a command and replies without a body.
    pub(super) async fn commit(&self, object: &str, command: Command) -> Result<Reply, ApiError> {
        let (revision, _) = self.propose(object, command).await?;
        Ok(Reply::Empty {
            revision: Some(revision),
        })
    }

    /// The caller, project and restrictions of this call's commands.
    pub(super) fn meta(&self) -> Meta {
        Meta {
            at: self.context.now(),
            by: self.caller.user(),
            token: self.acting_token,
            project: Some(self.admission.project).filter(|id| !id.is_default()),
            restrictions: self.admission.restrictions,
            ..Meta::default()
        }
    }

    pub(super) fn audit_record(&self, object: &str, outcome: &str) -> api::users::AuditRecord {
        let object = (self.context).read(|state| self.admission.audited(state, object));
        let (caller, from) = (&self.caller, self.from);
        let mut record = audit::record(caller, from, self.endpoint, &object, self.request, outcome);
        record.subject = self.context.read(|state| self.subject(state));
        (self.context).read(|state| audit::with_token(record, state, caller))
    }

    /// The hash of the secret that the request carries.
    pub(super) fn presented_hash(&self) -> Option<api::users::Secret> {
        super::dispatch::credential(&self.headers).map(|secret| token::hash(&secret))
    }

    /// Records something that is no command of its own: a refusal, or an act on this machine.
    pub async fn note(&self, object: &str, outcome: &str) -> Result<(), ApiError> {
        let budget = self.budget();
        // Writes were admitted before their handler ran. An audited read is known only here.
        if !self.endpoint.writes() {
            budget.admit(0).await?;
        }
        note(&self.context, &budget, self.audit_record(object, outcome)).await
    }

    /// Proves a name and password against the throttle: what was attempted is counted until it succeeded.
    pub fn attempt(&self, name: &Name) -> Result<(), ApiError> {
        self.context
            .auth
            .throttle
            .attempt(self.from.address(), &name.key())
    }
}

/// Puts a record into the agreed audit trail; while installing there is none, and the log has it.
pub(super) async fn note(
    context: &Context,
    budget: &Budget,
    record: api::users::AuditRecord,
) -> Result<(), ApiError> {
    let Some(Services { cluster, .. }) = context.installed() else {
        tracing::info!(
            who = record.who,
            action = record.action,
            outcome = record.outcome,
            "requested in install mode"
        );
        return Ok(());
    };
    let meta = Meta {
        at: record.at,
        audit: Some(record),
        ..Meta::default()
    };
    let proposal = Box::pin(cluster.propose(meta, Command::AuditNote));
    budget.in_flight(0, proposal).await??;
    Ok(())
}

/// How a call is answered.
#[derive(Debug)]
pub enum Reply {
    /// JSON.
    Json {
        /// Serialised.
        body: Vec<u8>,
        /// What it reflects.
        revision: Option<u64>,
    },
    /// Nothing to say.
    Empty {
        /// What the write made.
        revision: Option<u64>,
    },
    /// Text.
    Text {
        /// Its type.
        content_type: &'static str,
        /// It.
        body: String,
    },
    /// A stream or an upgrade.
    Raw(Response),
    /// Another host's answer, as it is.
    Forwarded(Response),
}

impl Reply {
    /// JSON that reflects a revision.
    pub fn json(
        value: &impl Serialize,
        revision: impl Into<Option<u64>>,
    ) -> Result<Self, ApiError> {
        let body =
            serde_json::to_vec(value).map_err(|e| internal("could not encode the response", &e))?;
        Ok(Self::Json {
            body,
            revision: revision.into(),
        })
    }
}

/// The task that a command promises.
pub(super) fn task_of(outcome: &Outcome) -> Result<api::ids::TaskId, ApiError> {
    outcome
        .task
        .ok_or_else(|| internal("the cluster returned no task", &"an outcome without a task"))
}

/// The object that a command made or worked on.
pub(super) fn object_of(outcome: &Outcome) -> Result<uuid::Uuid, ApiError> {
    outcome.object.ok_or_else(|| {
        internal(
            "the cluster returned no object",
            &"an outcome without an object",
        )
    })
}

/// It was there a moment ago.
pub(super) fn gone_meanwhile(noun: &str) -> ApiError {
    ApiError::new(
        ErrorCode::NotFound,
        format!("the request succeeded, but the {noun} has since been deleted"),
        "no action is needed",
    )
}
