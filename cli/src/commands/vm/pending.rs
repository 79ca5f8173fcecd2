//! Shows the changes that are stored for a VM's next start.

use api::vms::Vm;
use serde_json::Value;

use crate::failure::Failure;
use crate::output::Output;

/// The pending value of a setting.
pub(super) fn value<T: serde::de::DeserializeOwned>(vm: &Vm, name: &str) -> Option<T> {
    serde_json::from_value(vm.pending.get(name)?.clone()).ok()
}

pub(super) fn lines(vm: &Vm) -> impl Iterator<Item = String> {
    vm.pending.iter().map(|(name, value)| match value {
        Value::Null => format!("{name}: default"),
        value => format!("{name}: {value}"),
    })
}

pub(super) fn report(vm: &Vm, output: Output) -> Result<(), Failure> {
    let mut text = format!("VM {} updated", vm.name);
    text.extend(lines(vm).map(|line| format!("\n  at the next start, {line}")));
    super::hardware::warn(vm);
    output.object(vm, text)
}
