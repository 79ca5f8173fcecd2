//! Derives a plan from the configuration and the state, and a new state from what the API reports.

use serde_json::{Map, Value};

use crate::schema::{Attribute, Kind, Mode};
use crate::spelling::is_same;
use crate::value::{given, is_unknown, items, unknown};

/// Completes the configuration with defaults, and with the values that the cluster chose before.
/// Another spelling of a prior value is no change.
pub fn complete(attributes: &[Attribute], config: &Value, prior: &Value) -> Value {
    if given(config).is_none() {
        return config.clone();
    }
    let mut planned = Map::new();
    for attribute in attributes {
        let (wanted, before) = (&config[attribute.name], &prior[attribute.name]);
        let value = match (&attribute.kind, &attribute.mode) {
            (_, Mode::Default(value)) if wanted.is_null() => value.clone(),
            (_, Mode::Chosen | Mode::Computed) if wanted.is_null() => match prior.is_null() {
                true => unknown(),
                false => before.clone(),
            },
            (Kind::Object(fields), _) => complete(fields, wanted, before),
            (Kind::Objects(fields), _) if wanted.is_array() => (items(wanted).iter().enumerate())
                .map(|(index, item)| complete(fields, item, &before[index]))
                .collect(),
            _ => wanted.clone(),
        };
        let value = match attribute.normalized && is_same(attribute.name, &value, before) {
            true => before.clone(),
            false => value,
        };
        planned.insert(attribute.name.to_owned(), value);
    }
    Value::Object(planned)
}

/// Lists the changed attributes that only a creation reads, and that replace nothing.
pub fn without_effect(
    attributes: &[Attribute],
    prior: &Value,
    planned: &Value,
) -> Vec<&'static str> {
    let mut names = Vec::new();
    for attribute in attributes {
        let (before, after) = (&prior[attribute.name], &planned[attribute.name]);
        if before == after || given(after).is_none() {
            continue;
        }
        let is_late_origin = attribute.replaces && attribute.remembered && before.is_null();
        match &attribute.kind {
            _ if attribute.creation_only || is_late_origin => names.push(attribute.name),
            Kind::Object(fields) => names.extend(without_effect(fields, before, after)),
            _ => {}
        }
    }
    names
}

/// Computes the new state from the `current` view of the object.
///
/// `seen` is the view that the `prior` state was made from. Where a normalized attribute has not
/// changed since then, the state keeps the user's spelling, so that the next plan is empty.
pub fn refresh(attributes: &[Attribute], prior: &Value, seen: &Value, current: &Value) -> Value {
    if current.is_null() {
        return Value::Null;
    }
    let mut state = Map::new();
    for attribute in attributes {
        let name = attribute.name;
        let (before, seen, now) = (&prior[name], &seen[name], &current[name]);
        let value = match &attribute.kind {
            _ if is_unknown(before) => now.clone(),
            Kind::Object(fields) if !now.is_null() => refresh(fields, before, seen, now),
            Kind::Objects(fields) if now.is_array() => (items(now).iter().enumerate())
                .map(|(index, item)| refresh(fields, &before[index], &seen[index], item))
                .collect(),
            _ if attribute.remembered && now.is_null() => match before {
                Value::Null => attribute.absent().clone(),
                before => before.clone(),
            },
            _ if attribute.normalized && now == seen && !before.is_null() => before.clone(),
            _ => now.clone(),
        };
        state.insert(name.to_owned(), value);
    }
    Value::Object(state)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::{id, object, reference, string};

    fn attributes() -> Vec<Attribute> {
        let disk = vec![reference("image_id", "").replaces().remembered()];
        vec![
            id(),
            string("ports", "").normalized(),
            string("power", "").default("running"),
            string("key", "").secret(),
            object("disk", "", disk).replaces(),
        ]
    }

    #[test]
    fn a_plan_has_defaults_and_keeps_what_the_cluster_chose() {
        let created = complete(&attributes(), &json!({}), &Value::Null);
        assert_eq!(
            (&created["id"], &created["power"]),
            (&unknown(), &json!("running"))
        );
        let prior = json!({"id": "1", "power": "stopped", "ports": "80"});
        let updated = complete(&attributes(), &json!({}), &prior);
        assert_eq!(
            (&updated["id"], &updated["ports"]),
            (&json!("1"), &Value::Null)
        );
    }

    #[test]
    fn an_origin_that_is_given_after_an_import_has_no_effect() {
        let (prior, planned) = (json!({"disk": {}}), json!({"disk": {"image_id": "b"}}));
        let ignored = without_effect(&attributes(), &prior, &planned);
        assert_eq!(ignored, ["image_id"]);
    }

    #[test]
    fn a_refresh_keeps_secrets_and_spelling_but_shows_drift() {
        let prior = json!({"ports": "80, 443", "key": "hush", "power": "running"});
        let seen = json!({"ports": "80,443", "power": "stopped"});
        let same = refresh(&attributes(), &prior, &seen, &seen);
        assert_eq!(
            (&same["ports"], &same["key"]),
            (&prior["ports"], &prior["key"])
        );
        assert_eq!(same["power"], "stopped");
        let drifted = refresh(&attributes(), &prior, &seen, &json!({"ports": "22"}));
        assert_eq!(drifted["ports"], "22");
    }
}
