//! Walks the schema of an endpoint's request.

use serde_json::{Map, Value};

use super::{EACH, KEY};
use crate::adapt::Adapter;
use crate::endpoints::{Info, Schemas};
use crate::openapi::with_named_variants;

/// An array, map or scalar in a request.
#[derive(Default)]
pub(super) struct Field {
    /// The path from the top of the request.
    pub(super) path: String,
    /// The innermost named object schema that contains the field.
    pub(super) owner: String,
    /// The path from `owner`.
    pub(super) name: String,
}

impl Field {
    fn join(&self, step: &str) -> Self {
        let join = |path: &str| match path {
            "" => step.to_owned(),
            _ => format!("{path}.{step}"),
        };
        Self {
            path: join(&self.path),
            owner: self.owner.clone(),
            name: join(&self.name),
        }
    }
}

/// Calls `visitor` with each field and its schema. A named scalar's schema has its name as `title`.
pub(super) fn visit(endpoint: &Info, visitor: &mut dyn FnMut(&Field, &Value)) {
    let mut schemas = Schemas::new();
    if let Some(root) = (endpoint.request_schema)(&mut schemas) {
        let schemas = with_named_variants(&schemas);
        walk_named(&schemas, &root, &Field::default(), visitor);
    }
}

/// No request schema contains itself, so the recursion ends.
fn walk_named(
    schemas: &Map<String, Value>,
    name: &str,
    field: &Field,
    visitor: &mut dyn FnMut(&Field, &Value),
) {
    let schema = schemas.get(name).unwrap_or(&Value::Null);
    if schema.get("properties").is_some() || schema.get("oneOf").is_some() {
        let top = Field {
            owner: name.to_owned(),
            name: String::new(),
            path: field.path.clone(),
        };
        walk(schemas, schema, &top, visitor);
    } else {
        let mut titled = schema.clone();
        titled["title"] = name.into();
        walk(schemas, &titled, field, visitor);
    }
}

fn walk(
    schemas: &Map<String, Value>,
    schema: &Value,
    field: &Field,
    visitor: &mut dyn FnMut(&Field, &Value),
) {
    if let Some(name) = Adapter::referenced(schema) {
        walk_named(schemas, name, field, visitor);
    } else if let Some(alternatives) = schema["oneOf"].as_array() {
        for alternative in alternatives.iter().filter(|it| it["type"] != "null") {
            walk(schemas, alternative, field, visitor);
        }
    } else if let Some(properties) = schema["properties"].as_object() {
        for (name, property) in properties {
            walk(schemas, property, &field.join(name), visitor);
        }
    } else {
        visitor(field, schema);
        for (keyword, step) in [
            ("items", EACH),
            ("propertyNames", KEY),
            ("additionalProperties", EACH),
        ] {
            if schema[keyword].is_object() {
                walk(schemas, &schema[keyword], &field.join(step), visitor);
            }
        }
    }
}
