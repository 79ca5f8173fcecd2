//! The API still offers every route, parameter, field, enum value and error code of the baseline
//! in `compat/`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

fn released() -> Value {
    let text = include_str!("../../../compat/b61f664f/openapi.json");
    serde_json::from_str(text).expect("valid JSON")
}

/// Flattens a node into statements of the form `path=value`. References and compositions are
/// inlined, so schemas can be renamed or split freely.
fn flatten(
    document: &Value,
    node: &Value,
    path: &str,
    inside: &[&str],
    facts: &mut BTreeSet<String>,
) {
    match node {
        Value::Array(items) => {
            for item in items {
                let name = item["name"].as_str().map(|name| format!("{path}/{name}"));
                flatten(
                    document,
                    item,
                    name.as_deref().unwrap_or(path),
                    inside,
                    facts,
                );
            }
        }
        Value::Object(map) => {
            facts.insert(path.to_owned());
            for (key, value) in map {
                match (key.as_str(), value.as_str()) {
                    // A schema can contain itself.
                    ("$ref", Some(reference)) if inside.contains(&reference) => {}
                    ("$ref", Some(reference)) => {
                        let target = document
                            .pointer(&reference[1..])
                            .expect("a valid reference");
                        let inside = [inside, &[reference]].concat();
                        flatten(document, target, path, &inside, facts);
                    }
                    // Patterns may widen, which comparing their text cannot establish.
                    ("description" | "summary" | "pattern", Some(_)) => {}
                    ("oneOf", _) => flatten(
                        document,
                        &without_tags(document, value),
                        path,
                        inside,
                        facts,
                    ),
                    ("allOf", _) => flatten(document, value, path, inside, facts),
                    _ => flatten(document, value, &format!("{path}/{key}"), inside, facts),
                }
            }
        }
        Value::String(text) => drop(facts.insert(format!("{path}={text}"))),
        value => drop(facts.insert(format!("{path}={value}"))),
    }
}

/// An alternative with a single property requires it only as its tag, so adding such an
/// alternative demands nothing of existing clients.
fn without_tags(document: &Value, alternatives: &Value) -> Value {
    let mut all = alternatives.as_array().into_iter().flatten();
    let is_option = all.any(|it| it["type"] == "null");
    let mut alternatives = alternatives.clone();
    for alternative in alternatives.as_array_mut().into_iter().flatten() {
        if let Some(reference) = alternative["$ref"].as_str().filter(|_| !is_option) {
            let variant = document.pointer(&reference[1..]);
            *alternative = variant.expect("a valid reference").clone();
        }
        let properties = alternative.get("properties").and_then(Value::as_object);
        if properties.is_some_and(|it| it.len() == 1) {
            alternative["required"] = json!([]);
        }
    }
    alternatives
}

/// The path and the value of a fact that states an upper bound, or a negated lower bound.
fn upper_bound(fact: &str) -> Option<(&str, i128)> {
    let (path, value) = fact.rsplit_once('=')?;
    let bound: i128 = value.parse().ok()?;
    if path.ends_with("/exclusiveMinimum") {
        return Some((path, -bound));
    }
    (path.ends_with("/maximum") || path.ends_with("/maxItems")).then_some((path, bound))
}

fn breaking_changes(old: &Value, new: &Value) -> Vec<String> {
    let [old, new] = [old, new].map(|document| {
        let mut facts = BTreeSet::new();
        flatten(document, &document["paths"], "", &[], &mut facts);
        facts
    });
    // The operation or object of which a fact demands an input.
    let requires = |fact: &str| {
        let (owner, value) = fact.split_once("/required=")?;
        let owner = match owner.split_once("/parameters/") {
            Some((operation, _)) => operation,
            None => owner.strip_suffix("/requestBody").unwrap_or(owner),
        };
        (value != "false" && !fact.contains("/responses/")).then(|| owner.to_owned())
    };
    // Earlier requests stay valid, and no released client checks the bounds of a response.
    let bounds = Vec::from_iter(new.difference(&old).filter_map(|fact| upper_bound(fact)));
    let is_raised = |fact: &str| {
        upper_bound(fact).is_some_and(|(path, before)| {
            bounds.iter().any(|&(at, now)| at == path && now > before)
        })
    };
    let removed = old
        .difference(&new)
        .filter(|fact| requires(fact).is_none() && !is_raised(fact));
    let demanded = new
        .difference(&old)
        .filter(|fact| requires(fact).is_some_and(|owner| old.contains(&owner)));
    removed
        .map(|fact| format!("removed: {fact}"))
        .chain(demanded.map(|fact| format!("newly required: {fact}")))
        .collect()
}

#[test]
fn the_released_api_is_still_offered() {
    let mut changes = breaking_changes(&released(), &api::openapi::document());
    // Each has its upgrade step in the changelog.
    let intended = ["/approve/post/requestBody", "/hardware/default=false"];
    changes.retain(|change| !intended.iter().any(|it| change.contains(it)));
    assert!(changes.is_empty(), "{changes:#?}");
}

#[test]
fn breaking_changes_are_detected() {
    let old = released();
    for (pointer, value) in [
        ("/paths/~1api~1v1~1audit", json!({})),
        ("/paths/~1api~1v1~1audit/get/parameters", json!([])),
        ("/components/schemas/Vm/properties/tpm", Value::Null),
        ("/components/schemas/Mib/type", json!("string")),
        ("/components/schemas/ErrorCode/enum/0", json!("renamed")),
        ("/components/schemas/VmCreate/required/0", json!("tpm")),
    ] {
        let mut new = old.clone();
        *new.pointer_mut(pointer).expect(pointer) = value;
        assert!(!breaking_changes(&old, &new).is_empty(), "{pointer}");
    }
}

#[test]
fn a_range_can_widen_but_not_narrow() {
    for (keyword, value, breaks) in [
        ("maximum", 100, 0),
        ("maximum", 9, 1),
        ("maxItems", 100, 0),
        ("maxItems", 9, 1),
        ("minimum", 100, 1),
        ("exclusiveMinimum", 100, 1),
        ("exclusiveMinimum", 9, 0),
    ] {
        let [old, new] = [16, value].map(|bound| json!({"paths": {"field": {keyword: bound}}}));
        let changes = breaking_changes(&old, &new);
        assert_eq!(changes.len(), breaks, "{keyword}={value}");
    }
}
