//! The adapter against the schemas of this version.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;

fn adapter() -> Adapter {
    let schemas = crate::openapi::document()["components"]["schemas"].take();
    Adapter { schemas }
}

fn adapted(schema: &str, mut value: Value) -> (Value, Vec<String>) {
    let changes = adapter().adapt(schema, &mut value).unwrap();
    (value, changes.iter().map(Unknown::to_string).collect())
}

#[test]
fn known_values_and_tolerated_fields_are_unchanged() {
    let disk = json!({"volume": "v", "read_only": false, "bus": "nvme", "later": {"a": [1]}});
    assert_eq!(adapted("Disk", disk.clone()), (disk, vec![]));
}

#[test]
fn an_unknown_value_gets_a_stand_in() {
    assert_eq!(adapted("DiskBus", json!("later")).0, "scsi");
    let (kind, changes) = adapted("PoolKind", json!({"later": {"secret": "hush"}}));
    assert_eq!(kind["nfs"]["server"], "(later: update this client)");
    assert_eq!(changes, ["`later` in PoolKind"]);
}

#[test]
fn without_a_stand_in_the_nearest_optional_part_is_removed() {
    let (alert, changes) = adapted("Alert", json!({"id": "a", "object_kind": "later"}));
    assert_eq!(alert, json!({"id": "a"}));
    assert_eq!(changes, ["`later` in Noun"]);
    let alone = adapter().adapt("Event", &mut json!({"noun": "later"}));
    assert_eq!(alone.unwrap_err().to_string(), "`later` in Noun");
}

/// Fails when a new enum can hide the object that holds it: add a stand-in, or add the enum here.
#[test]
fn each_required_enum_has_a_stand_in_or_may_hide_its_object() {
    // A wrong value of these would misdescribe the whole object.
    let hiding = "Action AlertMetric BackupTiming ChangeOp ClusterRiskKind CpuRegister FindingKind \
        InstallPhase Mode Noun ObjectKind Placement PowerPolicy ProviderProtocol ProviderSettings \
        RiskKind RuleDirection ScheduleAction ScopeKind SubjectKind WebhookFormat";
    let document = crate::openapi::document();
    let current = adapter();
    let mut pending: Vec<&Value> = (document["paths"].as_object().unwrap().values())
        .flat_map(|path| path.as_object().unwrap().values())
        .map(|operation| &operation["responses"])
        .collect();
    let (mut seen, mut without) = (BTreeSet::new(), BTreeSet::new());
    while let Some(node) = pending.pop() {
        pending.extend(node.as_array().into_iter().flatten());
        pending.extend(node.as_object().into_iter().flat_map(Map::values));
        let Some(name) = Adapter::referenced(node).filter(|name| seen.insert(*name)) else {
            continue;
        };
        let schema = &current.schemas[name];
        pending.push(schema);
        if let Some(mut stand_in) = stand_ins::of(name, "later") {
            assert_eq!(current.adapt(name, &mut stand_in), Ok(vec![]), "{name}");
        }
        let fields =
            required(schema).filter_map(|it| Adapter::referenced(&schema["properties"][it]));
        without.extend(fields.filter(|it| current.adapt(it, &mut json!("later")).is_err()));
    }
    assert_eq!(without, hiding.split_whitespace().collect());
}
