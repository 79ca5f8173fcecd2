//! Shows the changes that are stored for a VM's next start.

use api::vms::{Vm, VmPendingChange};

use crate::failure::Failure;
use crate::output::{Output, escaped};

/// The pending value of a setting.
pub(super) fn value<T: serde::de::DeserializeOwned>(vm: &Vm, name: &str) -> Option<T> {
    serde_json::from_value(vm.pending.get(name)?.clone()).ok()
}

pub(super) fn lines(vm: &Vm) -> Vec<String> {
    let line = |it: &VmPendingChange| {
        let user = it
            .user
            .as_ref()
            .map(|user| format!(" (requested by {user})"));
        format!(
            "{}: {} -> {}{}",
            it.label,
            it.old,
            it.new,
            user.unwrap_or_default()
        )
    };
    let all = vm.pending_changes.iter().map(line);
    all.map(|line| escaped(&line, &[])).collect()
}

pub(super) fn report(vm: &Vm, output: Output) -> Result<(), Failure> {
    let mut text = format!("VM {} updated", vm.name);
    text.extend(
        lines(vm)
            .iter()
            .map(|line| format!("\n  at the next start, {line}")),
    );
    super::hardware::warn(vm);
    output.object(vm, text)
}
