//! Shows the changes that are stored for a VM's next start.

use api::vms::Vm;
use serde_json::Value;

use crate::failure::Failure;
use crate::output::{Output, escaped, joined, yes_no};
use crate::size;

/// The pending value of a setting.
pub(super) fn value<T: serde::de::DeserializeOwned>(vm: &Vm, name: &str) -> Option<T> {
    serde_json::from_value(vm.pending.get(name)?.clone()).ok()
}

pub(super) fn lines(vm: &Vm) -> impl Iterator<Item = String> {
    vm.pending.iter().map(|(name, value)| field(name, value))
}

fn field(name: &str, value: &Value) -> String {
    match (name, value.as_u64()) {
        ("memory" | "memory_max", Some(mib)) => format!("{name}: {}", size::bytes(mib << 20)),
        ("disk" | "cdrom" | "nic", Some(number)) => format!("{name}{number}"),
        _ => format!("{name}: {}", describe(value)),
    }
}

fn describe(value: &Value) -> String {
    let parts: Vec<String> = match value {
        Value::Null => return "default".to_owned(),
        Value::Bool(flag) => return yes_no(*flag).to_owned(),
        Value::Number(number) => return number.to_string(),
        Value::String(text) => return escaped(text, &[]),
        Value::Array(items) => items.iter().map(describe).collect(),
        Value::Object(fields) => fields.iter().map(|(name, it)| field(name, it)).collect(),
    };
    match parts.len() {
        0 => "none".to_owned(),
        1 => joined(parts),
        _ => format!("({})", joined(parts)),
    }
}

pub(super) fn report(vm: &Vm, output: Output) -> Result<(), Failure> {
    let mut text = format!("VM {} updated", vm.name);
    text.extend(lines(vm).map(|line| format!("\n  at the next start, {line}")));
    super::hardware::warn(vm);
    output.object(vm, text)
}
