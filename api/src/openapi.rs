//! The OpenAPI 3.1 document, made from the table of endpoints and the schemas of the nouns.

pub(crate) mod bounds;

use serde_json::{Map, Value, json};

pub use self::bounds::check_limits;
use crate::endpoints::{self, Access, Body, BodyKind, Info, Json, Modes, Rule, Schemas, Target};
use crate::error::ApiError;

/// The document as pretty JSON with a newline at its end: exactly what `api/openapi.json` holds.
pub fn text() -> String {
    format!("{:#}\n", document())
}

/// The document.
pub fn document() -> Value {
    let mut schemas = Schemas::new();
    Json::<ApiError>::schema(&mut schemas);
    let mut paths: Map<String, Value> = Map::new();
    for endpoint in endpoints::all() {
        let operation = operation(endpoint, &mut schemas);
        let path = paths.entry(endpoint.full_path()).or_insert(json!({}));
        path[endpoint.method.as_str().to_lowercase()] = operation;
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "limiquantix",
            "version": "v1",
            "description": "Changes under /api/v1 are backward compatible. Unknown request fields are rejected; responses may gain fields.",
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "paths": paths,
        "components": {
            "schemas": bounds::apply(with_named_variants(&schemas)),
            "securitySchemes": { "bearer": { "type": "http", "scheme": "bearer" } },
            "responses": { "Refused": {
                "description": "The request failed.",
                "content": { "application/json": { "schema": { "$ref": "#/components/schemas/ApiError" } } },
            } },
        },
    })
}

/// Moves each enum variant with content into a schema of its own, such as `BootKernel`. Some code
/// generators give all inline variants of an enum the same name, and then fail.
fn with_named_variants(schemas: &Schemas) -> Map<String, Value> {
    let mut all = Map::new();
    for (name, schema) in schemas {
        let mut schema = json!(schema);
        let variants = schema.get_mut("oneOf").and_then(Value::as_array_mut);
        for variant in variants.into_iter().flatten() {
            let Some(tag) = tag(variant) else { continue };
            let own = format!("{name}{}", pascal_case(tag));
            assert!(!schemas.contains_key(&own), "two schemas are named {own}");
            let link = reference(Some(own.clone().into()));
            all.insert(own, std::mem::replace(variant, link));
        }
        all.insert(name.clone(), schema);
    }
    all
}

/// The name of a variant that is an object: the value of its internal tag, or its only property.
fn tag(variant: &Value) -> Option<&str> {
    let properties = variant["properties"].as_object()?;
    let internal = properties.values().find_map(|it| it["enum"][0].as_str());
    internal.or(properties.keys().next().map(String::as_str))
}

fn pascal_case(snake_case: &str) -> String {
    let capitalized = |word: &str| {
        let (first, rest) = word.split_at_checked(1).unwrap_or_default();
        first.to_uppercase() + rest
    };
    snake_case.split('_').map(capitalized).collect()
}

fn operation(endpoint: &Info, schemas: &mut Schemas) -> Value {
    let mut operation = json!({
        "operationId": endpoint.name,
        "summary": endpoint.doc.trim(),
        "tags": [endpoint.tag],
        "description": format!("{} {}", who(endpoint), when(endpoint.modes)),
        "parameters": parameters(endpoint),
        "responses": {
            endpoint.status.to_string(): reply(endpoint, schemas),
            "default": { "$ref": "#/components/responses/Refused" },
        },
        "security": match endpoint.access {
            Access::Public => json!([]),
            Access::Role(_) => json!([{ "bearer": [] }]),
        },
    });
    match endpoint.request {
        BodyKind::None => {}
        BodyKind::Json => {
            operation["requestBody"] = json!({
                "required": true,
                "content": { "application/json": { "schema": reference((endpoint.request_schema)(schemas)) } },
            });
        }
        _ => {
            operation["requestBody"] = json!({
                "required": true,
                "content": { "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } },
            });
        }
    }
    operation
}

fn who(endpoint: &Info) -> String {
    match endpoint.rule() {
        Rule::Public => "No bearer token is required.".to_owned(),
        Rule::Authenticated => "Available to every signed-in user.".to_owned(),
        Rule::Requires(action, _) => match action.lowest_role() {
            Some(role) => format!("Requires the `{action}` action ({role:?} role or higher)."),
            None => format!("Requires the `{action}` action, which no built-in role includes."),
        },
    }
}

fn when(modes: Modes) -> &'static str {
    match modes {
        Modes::Any => "Available in all modes.",
        Modes::Run => "Available on an installed host.",
        Modes::Install => "Available in the installer.",
    }
}

fn parameters(endpoint: &Info) -> Vec<Value> {
    let mut all: Vec<Value> = endpoint
        .path_params()
        .map(|name| {
            let doc = match name {
                "task" | "token" | "grant" | "id" => "Object ID.",
                "drive" => "Zero-based CD-ROM drive index.",
                "mac" => "MAC address of the NIC.",
                "address" => "PCI address of the device.",
                "port" => "virtio-vsock port number.",
                "pid" => "Process ID in the guest.",
                "path" if endpoint.tag == "backups" => {
                    "`/FILE-SYSTEM/folder/name` as listed, percent-encoded including its slashes."
                }
                "path" => "Absolute path in the guest, percent-encoded including its slashes.",
                "account" => "Percent-encoded account name in the guest.",
                "webhook" => "Percent-encoded webhook name (case-insensitive).",
                "snapshot" => "Percent-encoded snapshot name (case-insensitive).",
                _ => "Object ID, or percent-encoded name (case-insensitive).",
            };
            json!({ "name": name, "in": "path", "required": true, "description": doc, "schema": { "type": "string" } })
        })
        .collect();
    for query in endpoint.text_params() {
        all.push(json!({
            "name": query.name, "in": "query", "required": false, "description": query.doc,
            "schema": { "type": "string" },
        }));
    }
    for query in endpoint.numeric_params() {
        let mut schema = json!({ "type": "integer", "format": "int64", "minimum": 0 });
        if query.name == "limit" {
            schema["exclusiveMinimum"] = 0.into();
            schema["maximum"] = endpoints::LIMIT_MAX.into();
        }
        all.push(json!({
            "name": query.name, "in": "query", "required": false, "description": query.doc,
            "schema": schema,
        }));
    }
    if matches!(endpoint.rule(), Rule::Requires(_, target) if target != Target::Cluster)
        || matches!(
            endpoint.name,
            "project_move" | "grant_list" | "grant_create" | "session_actions"
        )
    {
        all.push(json!({
            "name": crate::projects::PROJECT_HEADER, "in": "header", "required": false,
            "description": "ID or percent-encoded name of the request's project.",
            "schema": { "type": "string" },
        }));
    }
    if crate::costs::GUARDED.contains(&endpoint.name) {
        all.push(json!({
            "name": crate::costs::ACCEPT_RISK_HEADER, "in": "header", "required": false,
            "description": "Set to 1 to continue even if the request ends a protection or endangers a guest.",
            "schema": { "type": "string" },
        }));
    }
    if endpoint.keyed() {
        all.push(json!({
            "name": "Idempotency-Key", "in": "header", "required": false,
            "description": "Requests repeated with the same key are executed once and return the same result.",
            "schema": { "type": "string", "minLength": 1, "maxLength": endpoints::IDEMPOTENCY_KEY_LEN_MAX },
        }));
    }
    if endpoint.reply == BodyKind::Events {
        all.push(json!({
            "name": "Last-Event-ID", "in": "header", "required": false,
            "description": "ID of the last event received.", "schema": { "type": "string" },
        }));
    }
    all
}

fn reply(endpoint: &Info, schemas: &mut Schemas) -> Value {
    let (kind, schema) = match endpoint.reply {
        BodyKind::None => return json!({ "description": "Success." }),
        BodyKind::WebSocket => {
            return json!({ "description": "A WebSocket with binary messages in both directions." });
        }
        BodyKind::Json => (
            "application/json",
            reference((endpoint.reply_schema)(schemas)),
        ),
        BodyKind::Events => (
            "text/event-stream",
            reference((endpoint.reply_schema)(schemas)),
        ),
        BodyKind::Text => match endpoint.name {
            "openapi_get" => ("application/json", json!({ "type": "object" })),
            "metrics_get" => ("application/openmetrics-text", json!({ "type": "string" })),
            "certificate_ca_get" => ("application/x-pem-file", json!({ "type": "string" })),
            _ => ("text/plain", json!({ "type": "string" })),
        },
        BodyKind::Png => ("image/png", json!({ "type": "string", "format": "binary" })),
        BodyKind::Octets => (
            "application/octet-stream",
            json!({ "type": "string", "format": "binary" }),
        ),
    };
    json!({ "description": "Success.", "content": { kind: { "schema": schema } } })
}

fn reference(name: Option<std::borrow::Cow<'static, str>>) -> Value {
    match name {
        Some(name) => json!({ "$ref": format!("#/components/schemas/{name}") }),
        None => json!({}),
    }
}
