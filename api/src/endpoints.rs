//! The table of everything that can be asked.
//!
//! One row declares one endpoint: its name, method, path, access rule, serving host, bodies and
//! summary. The router, the OpenAPI document, the client and the tests that walk all endpoints are
//! generated from the rows. `table.rs` describes their syntax.

#[macro_use]
mod row;
mod rules;
mod table;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::Schema;
use uuid::Uuid;

pub use self::rules::{Rule, ServedBy, Target};
pub use self::table::*;
use crate::access::Action;
use crate::ids::TaskId;
use crate::system::Mode;
use crate::users::{Permission, Role};

/// What every path but `/metrics` begins with.
pub const BASE: &str = "/api/v1";
/// Largest JSON body of a request: the longest VM has 60 disks, 16 NICs and 2 KiB of command line.
pub const JSON_LEN_MAX: usize = 256 * 1024;
/// Largest `?limit=`.
pub const LIMIT_MAX: u64 = 1000;
/// Longest `?wait=`, in seconds.
pub const WAIT_SECONDS_MAX: u64 = 60;
/// Request header: the same key with the same request is done once. 1 to [`IDEMPOTENCY_KEY_LEN_MAX`] visible ASCII characters.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Longest idempotency key.
pub const IDEMPOTENCY_KEY_LEN_MAX: usize = 128;
/// Reply header: the revision that this reply reflects, or that this write made.
pub const REVISION: &str = "lqx-revision";
/// Reply header: the host has no quorum, so its state may be outdated.
pub const STALE: &str = "lqx-stale";
/// Reply header: the request's id, as in errors, log and audit records.
pub const REQUEST_ID: &str = "lqx-request-id";
/// Reply header: the number of list items that match the filters, before paging.
pub const TOTAL: &str = "lqx-total";

/// The methods we use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// Reads.
    Get,
    /// Makes, or does.
    Post,
    /// Replaces.
    Put,
    /// Changes some of it.
    Patch,
    /// Removes.
    Delete,
}

impl Method {
    /// As on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
        }
    }
}

/// Who may ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Anybody who reaches the port.
    Public,
    /// A caller of this role or a higher one.
    Role(Role),
}

/// When it answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Modes {
    /// Always.
    Any,
    /// Only on an installed system.
    Run,
    /// Only on a machine booted from a medium.
    Install,
}

impl Modes {
    /// Whether it answers in `mode`.
    pub fn include(self, mode: Mode) -> bool {
        match self {
            Self::Any => true,
            Self::Run => mode == Mode::Run,
            Self::Install => mode == Mode::Install,
        }
    }
}

/// A query parameter. All but [`FILTERS`] and [`START_AFTER`] are whole numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Query {
    /// Its name.
    pub name: &'static str,
    /// What it does.
    pub doc: &'static str,
}

/// On every read of agreed state.
pub const AT_LEAST: Query = Query {
    name: "at_least",
    doc: "Wait until this host has applied the given revision. Fails with `unavailable` after ten seconds.",
};

/// The paging parameters of every list.
pub const PAGING: &[Query] = &[
    Query {
        name: "limit",
        doc: "Maximum number of items: 1 to 1000. Default: all.",
    },
    Query {
        name: "offset",
        doc: "Number of matching items to skip. Default: 0.",
    },
];

/// The text parameters of every list.
pub const FILTERS: &[Query] = &[
    Query {
        name: "search",
        doc: "Return only items with a text value that contains this text, ignoring case.",
    },
    Query {
        name: "filter",
        doc: "Comma-separated `field:value` conditions that must all hold, such as `phase:running,vcpus:2`. Dots select nested fields.",
    },
];

/// Selects a page of a folder in a backup.
pub const START_AFTER: Query = Query {
    name: "start_after",
    doc: "Return the entries after this name, the last of the previous page. Default: the first page.",
};

/// What a body is made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    /// Nothing.
    None,
    /// JSON.
    Json,
    /// Raw bytes of any length.
    Octets,
    /// Plain text.
    Text,
    /// Server-sent events, each carrying one [`crate::events::Event`].
    Events,
    /// A PNG picture.
    Png,
    /// An upgrade to a WebSocket that carries raw bytes in binary messages.
    WebSocket,
}

/// Component schemas by name.
pub type Schemas = BTreeMap<String, RefOr<Schema>>;
type NamedSchema = (String, RefOr<Schema>);

/// A marker for what a body holds.
pub trait Body {
    /// What it is made of.
    const KIND: BodyKind;
    /// Registers the schemas it needs; its own schema's name, if it has one.
    fn schema(_all: &mut Schemas) -> Option<Cow<'static, str>> {
        None
    }
}

/// A body that the typed client sends.
pub trait RequestBody: Body {
    /// What the caller gives.
    type Value;
    /// As bytes; `None` when there is no body.
    fn encode(value: &Self::Value) -> Result<Option<Vec<u8>>, serde_json::Error>;
}

/// A body that the typed client receives whole.
pub trait ReplyBody: Body {
    /// What the caller gets.
    type Value;
    /// From bytes.
    fn decode(bytes: &[u8]) -> Result<Self::Value, serde_json::Error>;
}

/// No body.
#[derive(Debug)]
pub struct NoBody;
/// A JSON body.
#[derive(Debug)]
pub struct Json<T>(PhantomData<T>);
/// A JSON body: a [`List`].
#[derive(Debug)]
pub struct JsonList<T>(PhantomData<T>);
/// A JSON body: [`Accepted`].
#[derive(Debug)]
pub struct JsonAccepted<T>(PhantomData<T>);
/// Raw bytes.
#[derive(Debug)]
pub struct Octets;
/// Plain text.
#[derive(Debug)]
pub struct Text;
/// A picture.
#[derive(Debug)]
pub struct Png;
/// Server-sent events.
#[derive(Debug)]
pub struct EventStream;
/// A WebSocket.
#[derive(Debug)]
pub struct WebSocket;

impl Body for NoBody {
    const KIND: BodyKind = BodyKind::None;
}
impl Body for Octets {
    const KIND: BodyKind = BodyKind::Octets;
}
impl Body for Text {
    const KIND: BodyKind = BodyKind::Text;
}
impl Body for Png {
    const KIND: BodyKind = BodyKind::Png;
}
impl Body for EventStream {
    const KIND: BodyKind = BodyKind::Events;
    fn schema(all: &mut Schemas) -> Option<Cow<'static, str>> {
        Json::<crate::events::Event>::schema(all)
    }
}
impl Body for WebSocket {
    const KIND: BodyKind = BodyKind::WebSocket;
}
impl<T: ToSchema> Body for Json<T> {
    const KIND: BodyKind = BodyKind::Json;
    fn schema(all: &mut Schemas) -> Option<Cow<'static, str>> {
        Some(register(all, std::any::type_name::<T>(), T::schema, T::schemas).into())
    }
}

/// Adds a type's schemas and returns its name. Not generic, so that it is compiled once.
fn register(
    all: &mut Schemas,
    type_name: &str,
    schema: fn() -> RefOr<Schema>,
    references: fn(&mut Vec<NamedSchema>),
) -> String {
    let mut needed = Vec::new();
    references(&mut needed);
    all.extend(needed);
    let name = component_name(type_name);
    all.insert(name.clone(), schema());
    name
}

impl<T: ToSchema> Body for JsonList<T> {
    const KIND: BodyKind = BodyKind::Json;
    fn schema(all: &mut Schemas) -> Option<Cow<'static, str>> {
        Json::<T>::schema(all);
        Json::<List<T>>::schema(all)
    }
}
impl<T: ToSchema> Body for JsonAccepted<T> {
    const KIND: BodyKind = BodyKind::Json;
    fn schema(all: &mut Schemas) -> Option<Cow<'static, str>> {
        Json::<T>::schema(all);
        Json::<Accepted<T>>::schema(all)
    }
}

/// `api::endpoints::List<api::vms::Vm>` is `VmList` in the document.
fn component_name(type_name: &str) -> String {
    let words = type_name.split(['<', '>']).filter(|word| !word.is_empty());
    words
        .rev()
        .filter_map(|word| word.rsplit("::").next())
        .collect()
}

impl RequestBody for NoBody {
    type Value = ();
    fn encode((): &()) -> Result<Option<Vec<u8>>, serde_json::Error> {
        Ok(None)
    }
}
impl<T: ToSchema + Serialize> RequestBody for Json<T> {
    type Value = T;
    fn encode(value: &T) -> Result<Option<Vec<u8>>, serde_json::Error> {
        serde_json::to_vec(value).map(Some)
    }
}
impl ReplyBody for NoBody {
    type Value = ();
    fn decode(_: &[u8]) -> Result<(), serde_json::Error> {
        Ok(())
    }
}
impl ReplyBody for Text {
    type Value = String;
    fn decode(bytes: &[u8]) -> Result<String, serde_json::Error> {
        Ok(String::from_utf8_lossy(bytes).into_owned())
    }
}
impl ReplyBody for Png {
    type Value = Vec<u8>;
    fn decode(bytes: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
        Ok(bytes.to_vec())
    }
}
impl<T: ToSchema + DeserializeOwned> ReplyBody for Json<T> {
    type Value = T;
    fn decode(bytes: &[u8]) -> Result<T, serde_json::Error> {
        crate::json::from_slice(bytes)
    }
}

impl<T: ToSchema + DeserializeOwned> ReplyBody for JsonList<T> {
    type Value = List<T>;
    fn decode(bytes: &[u8]) -> Result<List<T>, serde_json::Error> {
        crate::json::from_slice(bytes)
    }
}
impl<T: ToSchema + DeserializeOwned> ReplyBody for JsonAccepted<T> {
    type Value = Accepted<T>;
    fn decode(bytes: &[u8]) -> Result<Accepted<T>, serde_json::Error> {
        crate::json::from_slice(bytes)
    }
}

/// A list of objects at a cluster revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct List<T> {
    /// Objects, ordered by name or time.
    pub items: Vec<T>,
    /// Cluster revision of the list. Subscribe to events from this revision to receive every later
    /// change.
    pub revision: u64,
}

/// A committed request that continues as a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Accepted<T> {
    /// Current state of the object.
    pub object: T,
    /// Task that tracks the operation.
    pub task: TaskId,
    /// Cluster revision produced by this request.
    pub revision: u64,
}

/// A committed deletion. The object is removed when the task completes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Removal {
    /// Object ID.
    pub id: Uuid,
    /// Task that tracks the deletion.
    pub task: TaskId,
    /// Cluster revision produced by this request.
    pub revision: u64,
    /// Until when the object can be restored from the trash. Absent if the deletion is final.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorable_until: Option<crate::units::Millis>,
}

/// A row of the table, without its types.
#[derive(Debug, Clone, Copy)]
pub struct Info {
    /// `vm_start`: the handler, the client call and the audited action have the same name.
    pub name: &'static str,
    /// Its group in the document: the noun.
    pub tag: &'static str,
    /// Method.
    pub method: Method,
    /// Path under [`BASE`] (but `/metrics`, which stands alone).
    pub path: &'static str,
    /// The lowest built-in role that `rule` admits.
    pub access: Access,
    /// The authorization rule.
    pub rule: Rule,
    /// The host that serves it.
    pub served_by: ServedBy,
    /// The request holds a password or the reply a secret. See [`Self::keyed`].
    pub secret: bool,
    /// When.
    pub modes: Modes,
    /// What it does.
    pub doc: &'static str,
    /// Query parameters, without `at_least`.
    pub query: &'static [Query],
    /// Body of the request.
    pub request: BodyKind,
    /// Body of the reply.
    pub reply: BodyKind,
    /// Status of success.
    pub status: u16,
    /// Registers the request's schema.
    pub request_schema: fn(&mut Schemas) -> Option<Cow<'static, str>>,
    /// Registers the reply's schema.
    pub reply_schema: fn(&mut Schemas) -> Option<Cow<'static, str>>,
}

impl Info {
    /// The path with its base.
    pub fn full_path(&self) -> String {
        if self.path == "/metrics" {
            self.path.to_owned()
        } else {
            format!("{BASE}{}", self.path)
        }
    }

    /// It changes something.
    pub fn writes(&self) -> bool {
        self.method != Method::Get
    }

    /// Whether an idempotency key is honoured. It is not where the reply holds a secret, which is
    /// returned only once, where the request proves a credential, or where nothing is stored.
    pub fn keyed(&self) -> bool {
        if self.stores_secret() {
            return true;
        }
        self.writes()
            && self.modes == Modes::Run
            && self.request != BodyKind::Octets
            && self.reply != BodyKind::Octets
            && !self.path.starts_with("/vms/{vm}/agent/")
            && !self.path.starts_with("/sessions/providers/")
            && !self.path.starts_with("/sessions/current/totp")
            && !(self.tag == "identity_providers" && self.method != Method::Delete)
            && !self.secret
    }

    /// Whether the request stores a secret that the reply lacks. A retry is recognized by the rest of
    /// the request, because a remembered digest of the secret could be guessed from.
    pub fn stores_secret(&self) -> bool {
        matches!(
            self.name,
            "user_create"
                | "image_pull"
                | "backup_target_create"
                | "backup_target_update"
                | "import_source_create"
                | "import_source_update"
                | "identity_provider_create"
                | "identity_provider_update"
        )
    }

    /// The endpoint's authorization rule.
    pub fn rule(&self) -> Rule {
        self.rule
    }

    /// The permission that the endpoint requires in addition to its role.
    pub fn permission(&self) -> Option<Permission> {
        match self.rule {
            Rule::Requires(Action::GuestExec, _) => Some(Permission::GuestExec),
            Rule::Requires(Action::GuestFiles, _) => Some(Permission::GuestFiles),
            Rule::Requires(Action::GuestCredentials, _) => Some(Permission::GuestCredentials),
            _ => None,
        }
    }

    /// `?at_least=` is understood: it reads agreed state.
    pub fn at_least(&self) -> bool {
        !self.writes() && self.modes == Modes::Run && self.reply == BodyKind::Json
    }

    /// Whether the endpoint accepts [`PAGING`] and [`FILTERS`].
    pub fn is_list(&self) -> bool {
        self.name.ends_with("_list")
    }

    /// All query parameters whose values are text.
    pub fn text_params(&self) -> impl Iterator<Item = &'static Query> {
        let filters = FILTERS.iter().filter(|_| self.is_list());
        filters.chain(self.query.iter().filter(|it| **it == START_AFTER))
    }

    /// All query parameters whose values are whole numbers.
    pub fn numeric_params(&self) -> impl Iterator<Item = &'static Query> {
        let paging = PAGING
            .iter()
            .filter(|param| self.is_list() && self.query.iter().all(|own| own.name != param.name));
        self.query
            .iter()
            .filter(|it| **it != START_AFTER)
            .chain(paging)
            .chain(self.at_least().then_some(&AT_LEAST))
    }

    /// The names in braces in the path.
    pub fn path_params(&self) -> impl Iterator<Item = &'static str> {
        self.path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }
}

/// A row of the table with the types of its bodies.
#[derive(Debug)]
pub struct Endpoint<Q, R> {
    /// The row.
    pub info: Info,
    types: PhantomData<fn(Q) -> R>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn rows_are_unique_and_documented() {
        let all = all();
        let names: BTreeSet<_> = all.iter().map(|e| e.name).collect();
        let places: BTreeSet<_> = all.iter().map(|e| (e.method, e.path)).collect();
        assert_eq!((names.len(), places.len()), (all.len(), all.len()));
        for endpoint in all {
            let doc = endpoint.doc.trim();
            assert!(doc.len() >= 5 && doc.ends_with('.'), "{}", endpoint.name);
            assert!(endpoint.path.starts_with('/'), "{}", endpoint.name);
        }
    }

    #[test]
    fn only_what_must_be_public_is_public() {
        let public: Vec<_> = all()
            .into_iter()
            .filter(|e| e.access == Access::Public)
            .map(|e| e.name)
            .collect();
        let expected = [
            "health_get",
            "openapi_get",
            "setup_get",
            "setup_create",
            "session_create",
            "session_cookie_create",
            "sign_in_provider_list",
            "oidc_start",
            "oidc_finish",
            "oidc_device_start",
            "oidc_device_poll",
            "oidc_terminal_start",
            "oidc_terminal_finish",
            "host_join",
            "system_backup_list",
            "system_backup_fetch",
            "system_join",
            "system_recover",
            "system_restore",
            "system_restore_check",
        ];
        assert_eq!(public, expected);
    }
}
