//! Implements `ToSchema` from stored JSON, because utoipa's derived code is slow to compile.
//!
//! Only the unit tests of this crate use utoipa's derive macro. They check `schema/generated.in`,
//! which every other build reads. After adding or changing a type, regenerate that file and
//! `openapi.json` with `UPDATE_EXPECT=1 cargo t -p api --lib`. A generic type, or one that no
//! endpoint uses, derives `utoipa::ToSchema` instead.

#[cfg(not(test))]
pub(crate) use api_derive::ToSchema;
use serde_json::Value;
#[cfg(test)]
pub(crate) use utoipa::ToSchema;
use utoipa::openapi::{RefOr, Schema};

use crate::json;

/// A type's name, the types that it refers to, and its schema as JSON.
pub(crate) struct Stored(&'static str, &'static [&'static Stored], &'static str);

impl Stored {
    pub(crate) fn schema(&self) -> RefOr<Schema> {
        self.parse().expect("a test parses every stored schema")
    }

    /// Adds the schemas that this one refers to, directly or indirectly.
    pub(crate) fn references(&self, all: &mut Vec<(String, RefOr<Schema>)>) {
        for other in self.1 {
            if !all.iter().any(|(name, _)| name == other.0) {
                all.push((other.0.to_owned(), other.schema()));
                other.references(all);
            }
        }
    }

    fn parse(&self) -> serde_json::Result<RefOr<Schema>> {
        let mut schema = json::from_slice(self.2.as_bytes())?;
        // utoipa reads a field's `"default": null` as no default.
        if let RefOr::T(Schema::Object(object)) = &mut schema {
            let stored: Value = json::from_slice(self.2.as_bytes())?;
            for (name, field) in &mut object.properties {
                let default = stored["properties"][name].get("default").cloned();
                match field {
                    RefOr::T(Schema::Object(field)) => field.default = default,
                    RefOr::T(Schema::Array(field)) => field.default = default,
                    RefOr::T(Schema::OneOf(field)) => field.default = default,
                    _ => {}
                }
            }
        }
        Ok(schema)
    }
}

/// If a type is missing here, regenerate the file as described above.
#[cfg(not(test))]
#[allow(non_upper_case_globals)] // Each static has the name of its type.
#[allow(dead_code)] // Types that use utoipa's macro have an entry too.
pub(crate) mod generated {
    use super::Stored;

    include!("schema/generated.in");
}

/// The expansion of `derive(ToSchema)`. It implements the same traits as utoipa's macro.
#[cfg(not(test))]
macro_rules! stored {
    ($name:ident) => {
        const _: () = {
            use utoipa::openapi::{RefOr, Schema};

            impl utoipa::__dev::ComposeSchema for $name {
                fn compose(_: Vec<RefOr<Schema>>) -> RefOr<Schema> {
                    $crate::schema::generated::$name.schema()
                }
            }

            impl utoipa::ToSchema for $name {
                fn name() -> std::borrow::Cow<'static, str> {
                    std::borrow::Cow::Borrowed(stringify!($name))
                }

                fn schemas(all: &mut Vec<(String, RefOr<Schema>)>) {
                    $crate::schema::generated::$name.references(all);
                }
            }
        };
    };
}
#[cfg(not(test))]
pub(crate) use stored;

#[cfg(test)]
mod tests;
