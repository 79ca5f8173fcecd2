//! `api/openapi.json` is what the table says. `src/schema.rs` explains how to regenerate it.

#[path = "openapi/compat.rs"]
mod compat;
#[path = "openapi/regular.rs"]
mod regular;

use std::collections::BTreeSet;

use serde_json::Value;

#[test]
fn the_stored_schemas_produce_the_committed_document() {
    let is_fresh = api::openapi::text() == include_str!("../openapi.json");
    assert!(is_fresh, "run `UPDATE_EXPECT=1 cargo t -p api --lib`");
}

#[test]
fn every_reference_leads_somewhere() {
    let document = api::openapi::document();
    let mut references = BTreeSet::new();
    collect(&document, &mut references);
    assert!(references.len() > 20);
    for reference in references {
        let pointer = reference.strip_prefix('#').expect("only local references");
        assert!(document.pointer(pointer).is_some(), "{reference}");
    }
}

#[test]
fn every_variant_with_content_has_a_named_schema() {
    let document = api::openapi::document();
    let schemas = document["components"]["schemas"].as_object().unwrap();
    for (name, schema) in schemas {
        let mut variants = schema["oneOf"].as_array().into_iter().flatten();
        assert!(variants.all(|it| it["type"] != "object"), "{name}");
    }
    for name in ["BootKernel", "PoolKindLvmThin"] {
        assert!(schemas.contains_key(name), "{name}");
    }
}

#[test]
fn requests_state_the_range_of_vcpus() {
    let document = api::openapi::document();
    for name in ["VmCreate", "VmUpdate", "VcpusSet"] {
        let vcpus = &document["components"]["schemas"][name]["properties"]["vcpus"];
        assert_eq!(vcpus["exclusiveMinimum"], 0, "{name}");
        assert_eq!(vcpus["maximum"], api::vms::VCPUS_MAX, "{name}");
    }
}

fn collect(value: &Value, references: &mut BTreeSet<String>) {
    match value {
        Value::Object(map) => {
            if let Some(Value::String(reference)) = map.get("$ref") {
                references.insert(reference.clone());
            }
            map.values().for_each(|v| collect(v, references));
        }
        Value::Array(items) => items.iter().for_each(|v| collect(v, references)),
        _ => {}
    }
}
