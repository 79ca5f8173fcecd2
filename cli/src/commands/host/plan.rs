//! The evacuation plan that maintenance mode and rolling updates show before they start.

use api::client::Client;
use api::hosts::Host;
use api::migration::{EvacuatedVm, EvacuationMethod};
use api::names::Name;
use serde::Serialize;

use crate::failure::{Failure, if_supported};
use crate::output::{table, word};

#[derive(Debug, Serialize)]
pub(crate) struct Plan {
    host: Name,
    /// `None` if the connected host's version cannot compute plans.
    vms: Option<Vec<EvacuatedVm>>,
}

impl Plan {
    pub(crate) fn new(host: Name, vms: Vec<EvacuatedVm>) -> Self {
        Self {
            host,
            vms: Some(vms),
        }
    }

    pub(crate) async fn of(client: &Client, host: &Host) -> Result<Self, Failure> {
        let plan = if_supported(client.host_evacuation_plan(host.id).await)?;
        Ok(Self {
            host: host.name.clone(),
            vms: plan.map(|plan| plan.vms),
        })
    }

    pub(crate) fn text(&self) -> String {
        let host = &self.host;
        let Some(vms) = &self.vms else {
            return format!(
                "{host}: no evacuation plan, because the server's version predates live migration; \
                 VMs on shared pools are suspended and resumed elsewhere"
            );
        };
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

    /// One indented line per VM that cannot be moved, each preceded by a line break.
    pub(crate) fn blockers(&self) -> String {
        let blocked = self
            .vms
            .iter()
            .flatten()
            .filter(|vm| vm.method == EvacuationMethod::Blocked);
        blocked
            .map(|vm| format!("\n  {}: {}", vm.name, reason(vm)))
            .collect()
    }

    /// The exit status of a dry run.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.vms.is_none() {
            return Err(Failure::unsupported("evacuation plans"));
        }
        match self.blockers().is_empty() {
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
