//! The lists have all that the types have, and hold back what is new.

use std::collections::BTreeSet;

use expect_test::expect_file;
use utoipa::ToSchema;
use utoipa::openapi::schema::{AdditionalProperties, ArrayItems, Schema};
use utoipa::openapi::{Ref, RefOr};

use super::*;

/// Collects the paths of all that a type can hold.
struct Walk {
    types: BTreeMap<String, RefOr<Schema>>,
    /// Types that we are inside of: some hold themselves.
    inside: Vec<String>,
    paths: BTreeSet<String>,
}

impl Walk {
    fn of<T: ToSchema>(root: &str) -> BTreeSet<String> {
        let mut types = Vec::new();
        T::schemas(&mut types);
        let mut walk = Self {
            types: types.into_iter().collect(),
            inside: Vec::new(),
            paths: BTreeSet::new(),
        };
        walk.enter(&T::schema(), root);
        walk.paths
    }

    fn enter(&mut self, schema: &RefOr<Schema>, path: &str) {
        match schema {
            RefOr::T(schema) => self.look(schema, path),
            RefOr::Ref(Ref { ref_location, .. }) => {
                let name = ref_location.rsplit('/').next().unwrap().to_owned();
                if name == "Name" || name == "Ref" {
                    self.paths.insert(format!("{path}={ANY_NAME}"));
                }
                if self.inside.contains(&name) {
                    return;
                }
                let schema = self.types.get(&name).cloned();
                let schema = schema.unwrap_or_else(|| panic!("{path}: no schema of {name}"));
                self.inside.push(name);
                self.enter(&schema, path);
                self.inside.pop();
            }
        }
    }

    fn look(&mut self, schema: &Schema, path: &str) {
        match schema {
            Schema::Object(object) => {
                // A variant of a command is known by its name, and its fields are its own.
                let name = object.properties.get("command").and_then(word);
                let path = match (path, &name) {
                    ("", Some(name)) => name,
                    _ => path,
                };
                for (name, field) in &object.properties {
                    let path = format!("{path}.{name}");
                    self.enter(field, &path);
                    self.paths.insert(path);
                }
                if let Some(AdditionalProperties::RefOr(value)) =
                    object.additional_properties.as_deref()
                {
                    let path = format!("{path}.*");
                    self.enter(value, &path);
                    self.paths.insert(path);
                }
                for word in object.enum_values.iter().flatten() {
                    if let Value::String(word) = word {
                        self.paths.insert(format!("{path}={word}"));
                    }
                }
            }
            Schema::Array(array) => {
                if let ArrayItems::RefOrSchema(item) = &array.items {
                    self.enter(item, path);
                }
                for item in &array.prefix_items {
                    self.look(item, path);
                }
            }
            Schema::OneOf(one) => one.items.iter().for_each(|it| self.enter(it, path)),
            Schema::AllOf(all) => all.items.iter().for_each(|it| self.enter(it, path)),
            Schema::AnyOf(any) => any.items.iter().for_each(|it| self.enter(it, path)),
            _ => panic!("{path} can be something that is not looked into"),
        }
    }
}

/// The only word that a field can be.
fn word(field: &RefOr<Schema>) -> Option<String> {
    let RefOr::T(Schema::Object(field)) = field else {
        return None;
    };
    match field.enum_values.as_deref() {
        Some([Value::String(word)]) => Some(word.clone()),
        _ => None,
    }
}

#[test]
fn generated_list_has_what_commands_can_hold_and_older_lists_stay_valid() {
    let mut paths = Walk::of::<Command>("");
    paths.extend(Walk::of::<Meta>("meta"));
    let (last, before) = LISTS.split_last().unwrap();
    let before: BTreeSet<&str> = before.iter().flat_map(|list| list.lines()).collect();
    let gone: Vec<&&str> = before
        .iter()
        .filter(|path| !paths.contains(**path))
        .collect();
    assert!(gone.is_empty(), "older logs have it: {gone:#?}");
    let new = paths.iter().filter(|path| !before.contains(path.as_str()));
    let new: String = new.flat_map(|path| [path.as_str(), "\n"]).collect();
    // A union merge may reorder or repeat lines.
    if last.lines().collect::<BTreeSet<_>>() != new.lines().collect() {
        expect_file![format!("../levels/{LEVEL}.txt")].assert_eq(&new);
    }
}
