//! Decides which changes replace an object. A replacement can destroy data, so it needs a value
//! that is known to differ. Otherwise the plan keeps the prior value.

use serde_json::Value;

use crate::cluster::Cluster;
use crate::error::{Result, found};
use crate::resources::Plan;
use crate::schema::{Attribute, Kind, Mode};
use crate::value::{is_known, is_unknown, text};

/// The names that lead to a nested attribute.
pub type Path = Vec<&'static str>;

enum Verdict {
    Replace,
    /// The new value means the same.
    Same,
    /// The object stays, for this reason.
    Keep(&'static str),
}

/// Lists the changes that replace the object in `plan.replaced_by`, and reverts the doubtful ones.
pub async fn decide(cluster: &Cluster, attributes: &[Attribute], plan: &mut Plan) -> Result<()> {
    let mut warnings = Vec::new();
    for (path, attribute) in candidates(attributes, &plan.prior, &plan.planned) {
        let (before, after) = (at(&plan.prior, &path), at(&plan.planned, &path));
        match verdict(cluster, attribute, &before, &after).await? {
            Verdict::Replace => {
                plan.replaced_by.push(path);
                continue;
            }
            Verdict::Same => {}
            Verdict::Keep(reason) => warnings.push(format!(
                "`{}` does not replace {}, because {reason}.",
                path.join("."),
                plan.prior["name"]
            )),
        }
        let mut place = &mut plan.planned;
        for name in path {
            place = &mut place[name];
        }
        *place = before;
    }
    if plan.replaced_by.is_empty() {
        plan.warnings.append(&mut warnings);
    }
    Ok(())
}

/// Whether a known value replaces the object, so that its successor is certainly different.
pub fn is_certain(plan: &Plan) -> bool {
    (plan.replaced_by.iter()).any(|path| is_known(&at(&plan.planned, path)))
}

fn at(object: &Value, path: &[&str]) -> Value {
    path.iter().fold(object, |value, name| &value[name]).clone()
}

/// Lists the changed attributes that cannot change in place. Of an object, only presence counts.
fn candidates<'a>(
    attributes: &'a [Attribute],
    prior: &Value,
    planned: &Value,
) -> Vec<(Path, &'a Attribute)> {
    let mut all = Vec::new();
    for attribute in attributes {
        let (before, after) = (&prior[attribute.name], &planned[attribute.name]);
        match &attribute.kind {
            Kind::Object(_) if is_unknown(after) => {}
            Kind::Object(fields) if !before.is_null() && !after.is_null() => {
                for (mut path, field) in candidates(fields, before, after) {
                    path.insert(0, attribute.name);
                    all.push((path, field));
                }
            }
            // An import cannot know such a value, and giving it later must not destroy the object.
            _ if attribute.remembered && before.is_null() => {}
            // The resource itself gives up such an object, as a VM does with its boot disk.
            _ if attribute.mode == Mode::Chosen && after.is_null() => {}
            _ if attribute.replaces && before != after => {
                all.push((vec![attribute.name], attribute));
            }
            _ => {}
        }
    }
    all
}

async fn verdict(
    cluster: &Cluster,
    attribute: &Attribute,
    before: &Value,
    after: &Value,
) -> Result<Verdict> {
    if before.is_null() || after.is_null() || attribute.replaces_if_unknown {
        return Ok(Verdict::Replace);
    }
    if !is_known(after) && cluster.run.replaces(text(before)) {
        return Ok(Verdict::Replace);
    }
    // Terraform refuses a replacement that the approved plan did not have.
    if !is_known(after) || cluster.run.is_applying() {
        return Ok(Verdict::Keep(
            "the value is known only after the apply; plan again then",
        ));
    }
    let Some(endpoint) = attribute.origin else {
        return Ok(Verdict::Replace);
    };
    let old = found(cluster.get(endpoint, &[text(before)]).await)?;
    let new = found(cluster.get(endpoint, &[text(after)]).await)?;
    Ok(match (old, new) {
        (None, _) => Verdict::Keep(
            "the original that was copied no longer exists. Use `-replace` to make a new copy, or \
             `ignore_changes` to hide this warning",
        ),
        (_, None) => Verdict::Keep("no object has that ID"),
        (Some(old), Some(new)) if old["sha256"].is_string() && old["sha256"] == new["sha256"] => {
            Verdict::Same
        }
        _ => Verdict::Replace,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::{object, reference};
    use crate::value::unknown;

    #[test]
    fn only_a_recorded_origin_or_a_missing_object_can_cause_a_replacement() {
        let disk = vec![reference("image_id", "").replaces().remembered()];
        let attributes = [object("disk", "", disk).replaces()];
        let paths = |before: Value, after: Value| {
            let (prior, planned) = (json!({"disk": before}), json!({"disk": after}));
            let all = candidates(&attributes, &prior, &planned).into_iter();
            all.map(|(path, _)| path.join(".")).collect::<String>()
        };
        let disk = |image: Value| json!({"image_id": image});
        assert_eq!(paths(disk(json!("a")), disk(json!("b"))), "disk.image_id");
        assert_eq!(paths(disk(Value::Null), disk(json!("b"))), "");
        assert_eq!(paths(disk(json!("a")), unknown()), "");
        assert_eq!(paths(Value::Null, disk(json!("b"))), "disk");
    }
}
