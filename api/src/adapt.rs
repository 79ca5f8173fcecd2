//! Rewrites a JSON reply so that a reader with an older schema can parse it.
//!
//! The client applies this to a reply from a newer host:
//!
//! - An unknown field is removed if the reader's type rejects unknown fields.
//! - An unknown enum value is replaced by its type's stand-in (`stand_ins`).
//! - Without a stand-in, the nearest enclosing optional field or array element is removed. If there
//!   is none, the reply is unreadable.

mod stand_ins;

use std::fmt;

use serde_json::{Map, Value};

use crate::endpoints::Schemas;

/// The component schemas that a reader knows.
#[derive(Debug)]
pub(crate) struct Adapter {
    schemas: Value,
}

/// A part of a reply that the reader does not know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Unknown {
    /// Name of the schema that lacks the value or field.
    pub schema: String,
    /// The enum value, variant name or field name. Never the content of a variant or field.
    pub name: String,
}

impl fmt::Display for Unknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` in {}", self.name, self.schema)
    }
}

impl Adapter {
    /// An adapter for this version's own types.
    pub(crate) fn from_schemas(schemas: &Schemas) -> Self {
        Self {
            schemas: serde_json::to_value(schemas).expect("schemas are plain JSON"),
        }
    }

    /// The name of the schema that `node` refers to, if `node` is a reference.
    pub(crate) fn referenced(node: &Value) -> Option<&str> {
        node["$ref"].as_str()?.strip_prefix("#/components/schemas/")
    }

    /// Rewrites `value` to match the named schema, and returns what was replaced or removed.
    ///
    /// # Errors
    /// `value` itself depends on something unknown that has no stand-in.
    pub(crate) fn adapt(&self, schema: &str, value: &mut Value) -> Result<Vec<Unknown>, Unknown> {
        let mut walk = Walk {
            schemas: &self.schemas,
            changes: Vec::new(),
        };
        walk.named(schema, value)?;
        Ok(walk.changes)
    }
}

/// One pass over a value and its schema. The schema bounds the depth, except for recursive types,
/// which the JSON parser's own limit bounds.
struct Walk<'a> {
    schemas: &'a Value,
    changes: Vec<Unknown>,
}

impl<'a> Walk<'a> {
    fn named(&mut self, name: &str, value: &mut Value) -> Result<(), Unknown> {
        let schema = &self.schemas[name];
        if is_enum(schema)
            && !self.accepts(schema, value)
            && let Some(stand_in) = stand_ins::of(name, variant(value))
        {
            self.changes.push(unknown(name, variant(value)));
            *value = stand_in;
            return Ok(());
        }
        self.node(name, schema, value)
    }

    /// `owner` is the named schema that `schema` is part of.
    fn node(&mut self, owner: &str, schema: &'a Value, value: &mut Value) -> Result<(), Unknown> {
        if value.is_null() {
            return Ok(());
        }
        if let Some(name) = Adapter::referenced(schema) {
            return self.named(name, value);
        }
        if let Some(alternatives) = schema["oneOf"].as_array() {
            let chosen = match alternatives.as_slice() {
                [inner, null] | [null, inner] if null["type"] == "null" => Some(inner),
                all => all.iter().find(|it| self.accepts(it, value)),
            };
            let chosen = chosen.ok_or_else(|| unknown(owner, variant(value)))?;
            return self.node(owner, chosen, value);
        }
        if is_enum(schema) && !self.accepts(schema, value) {
            return Err(unknown(owner, variant(value)));
        }
        match value {
            Value::Array(items) => {
                items.retain_mut(|item| self.keep(owner, &schema["items"], item))
            }
            Value::Object(fields) => self.object(owner, schema, fields)?,
            _ => {}
        }
        Ok(())
    }

    fn object(
        &mut self,
        owner: &str,
        schema: &'a Value,
        fields: &mut Map<String, Value>,
    ) -> Result<(), Unknown> {
        let mut removed = Vec::new();
        for (name, field) in fields.iter_mut() {
            let known = schema["properties"].get(name);
            let stays = match (known, &schema["additionalProperties"]) {
                (Some(known), _) if required(schema).any(|it| it == name) => {
                    self.node(owner, known, field)?;
                    true
                }
                (Some(known), _) => self.keep(owner, known, field),
                (None, Value::Bool(false)) => {
                    if !field.is_null() {
                        self.changes.push(unknown(owner, name));
                    }
                    false
                }
                (None, entry) => entry.is_null() || self.keep(owner, entry, field),
            };
            if !stays {
                removed.push(name.clone());
            }
        }
        fields.retain(|name, _| !removed.contains(name));
        Ok(())
    }

    /// Adapts a value that its container can do without. Returns false if it must be removed.
    fn keep(&mut self, owner: &str, schema: &'a Value, value: &mut Value) -> bool {
        let before = self.changes.len();
        let Err(unknown) = self.node(owner, schema, value) else {
            return true;
        };
        self.changes.truncate(before);
        self.changes.push(unknown);
        false
    }

    /// Whether `value` is a variant that `schema` has. Does not look into the variant's content.
    fn accepts(&self, schema: &Value, value: &Value) -> bool {
        if let Some(name) = Adapter::referenced(schema) {
            return self.accepts(&self.schemas[name], value);
        }
        if let Some(alternatives) = schema["oneOf"].as_array() {
            return alternatives.iter().any(|it| self.accepts(it, value));
        }
        if let Some(words) = schema["enum"].as_array() {
            return words.contains(value);
        }
        if schema["type"] != "object" {
            return !value.is_object();
        }
        // A variant is known by its required fields, and by the value of an internal tag.
        value.is_object()
            && required(schema).all(|name| {
                let tag = schema["properties"][name]["enum"].as_array();
                (value.get(name)).is_some_and(|field| tag.is_none_or(|it| it.contains(field)))
            })
    }
}

fn is_enum(schema: &Value) -> bool {
    schema["enum"].is_array() || schema["oneOf"].is_array()
}

fn required(schema: &Value) -> impl Iterator<Item = &str> {
    let names = schema["required"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str)
}

/// The name of an enum value: `"ready"` and `{"nfs": {…}}` give `ready` and `nfs`.
fn variant(value: &Value) -> &str {
    match value {
        Value::String(word) => word,
        Value::Object(fields) => fields.keys().next().map_or("", String::as_str),
        _ => "",
    }
}

fn unknown(schema: &str, name: &str) -> Unknown {
    Unknown {
        schema: schema.to_owned(),
        name: name.to_owned(),
    }
}

#[cfg(test)]
mod tests;
