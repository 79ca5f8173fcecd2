//! The evacuation plan that maintenance mode and rolling updates show before they start.

use api::client::Client;
use api::hosts::Host;
use api::migration::{EvacuatedVm, EvacuationMethod};
use api::names::Name;
use serde::Serialize;

use crate::failure::Failure;
use crate::output::{table, word};

#[derive(Debug, Serialize)]
pub(crate) struct Plan {
    host: Name,
    vms: Vec<EvacuatedVm>,
}

impl Plan {
    pub(crate) fn new(host: Name, vms: Vec<EvacuatedVm>) -> Self {
        Self { host, vms }
    }

    pub(crate) async fn of(client: &Client, host: &Host) -> Result<Self, Failure> {
        let plan = client.host_evacuation_plan(host.id).await?;
        Ok(Self::new(host.name.clone(), plan.vms))
    }

    pub(crate) fn text(&self) -> String {
        let Self { host, vms } = self;
        if vms.is_empty() {
            return format!("{host}: no running VMs to evacuate");
        }
        let rows = vms.iter().zip(1..).map(|(vm, order): (_, u32)| {
            let to = vm.to.as_ref().map_or("-", Name::as_str);
            vec![
                order.to_string(),
                vm.name.to_string(),
                word(&vm.method),
                to.to_owned(),
                reason(vm),
            ]
        });
        let table = table(
            &["order", "vm", "method", "destination", "reason"],
            rows.collect(),
        );
        format!(
            "{host}: evacuation plan\n  {}",
            table.trim_end().replace('\n', "\n  ")
        )
    }

    /// The exit status of a dry run.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match (self.vms.iter()).all(|vm| vm.method != EvacuationMethod::Blocked) {
            true => Ok(()),
            false => Err(Failure::Ended(format!(
                "host {} has VMs that cannot be moved",
                self.host
            ))),
        }
    }
}

fn reason(vm: &EvacuatedVm) -> String {
    let reason = vm
        .blocker
        .as_ref()
        .map(|error| format!("{}; {}", error.message, error.hint));
    reason.unwrap_or_default()
}
