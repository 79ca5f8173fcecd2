//! Creates and deletes the temporary VMs, volumes and networks of a test.

use std::net::Ipv4Addr;

use api::ErrorCode;
use api::ids::{BackupId, HostId, NetworkId, TaskId, VmId};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind, NetworkOptions};
use api::recovery_plans::RecoveryPhase;
use api::tasks::TaskPhase;
use api::vms::VmCreate;

use super::{enter, failover, refuse};
use crate::jobs::backups::restore::{boot_tests, disks};
use crate::jobs::backups::{free_name, reports};
use crate::jobs::sites::{fresh_id, mapping, standby};
use crate::records::sites::{PlanRecord, RunRecord};
use crate::records::{Feature, Refused, State, VmRecord};
use crate::rules::placement;
use crate::transitions::{Step, networks, sdn};

/// Temporary networks are /22 subnets of 198.18.0.0/15, which RFC 2544 reserves for tests.
const SUBNETS_BASE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const SUBNETS: u32 = 128;
/// Concurrent restores, so that a large plan does not fill the queue of backup jobs.
const BATCH_MAX: usize = 16;

/// Restores the test VMs, a batch at a time.
pub(super) fn restore(step: &mut Step<'_>, plan: &PlanRecord, run: &mut RunRecord) {
    let mut busy = 0;
    for index in 0..run.report.vms.len() {
        let entry = &mut run.report.vms[index];
        let (RecoveryPhase::Preparing, Some(point), vm) = (entry.phase, entry.point, entry.vm)
        else {
            continue;
        };
        if let Some(task) = run.restores.get(&vm) {
            match step.state.task(*task).map(|it| &it.phase) {
                Some(TaskPhase::Running) => busy += 1,
                Some(TaskPhase::Failed { error }) => {
                    refuse(entry, "", &Refused::from(error.clone()), step.at);
                }
                Some(TaskPhase::Succeeded) | None => enter(entry, RecoveryPhase::Waiting, step.at),
            }
        } else if busy < BATCH_MAX {
            busy += 1;
            match create(step, plan, run, vm, point) {
                Ok(copy) => run.report.vms[index].test_vm = Some(copy),
                Err(refused) => refuse(&mut run.report.vms[index], "", &refused, step.at),
            }
        }
    }
}

fn create(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    run: &mut RunRecord,
    vm: VmId,
    point: BackupId,
) -> Result<VmId, Refused> {
    let unused = NetworkId(fresh_id(step, plan.site));
    let state = &*step.state;
    let replica = failover::replica(state, vm)?;
    let project = mapping::project(state, replica);
    let existing =
        (run.networks.iter().copied()).find(|id| state.project_of(id.0) == Some(project));
    let config = mapping::test_config(state, plan, replica, point, existing.unwrap_or(unused))?;
    if connects(&config, unused) {
        step.within(project, |step| create_network(step, plan, run, unused))?;
    }
    let host = required_host(step.state, run, &config);
    let ids = standby::restore_copy(step, vm, point, &config, host)?;
    step.task_adopt(ids.task, run.report.task);
    if step.state.has(Feature::SettledTasks) {
        for (_, task) in &ids.volumes {
            step.task_adopt(*task, run.report.task);
        }
    }
    run.restores.insert(vm, ids.task);
    run.volumes.extend(ids.volumes.iter().map(|it| it.0));
    run.report.needs_cleanup = true;
    Ok(ids.vm)
}

/// Creates an overlay if the test's VMs can be spread over hosts, and else a host-local network.
fn create_network(
    step: &mut Step<'_>,
    plan: &PlanRecord,
    run: &mut RunRecord,
    id: NetworkId,
) -> Result<(), Refused> {
    let subnet = (0..SUBNETS)
        .map(|index| {
            format!(
                "{}/22",
                Ipv4Addr::from(SUBNETS_BASE.to_bits() + (index << 10))
            )
        })
        .find(|subnet| networks::subnet_free(step, subnet, None).is_ok())
        .ok_or_else(|| {
            Refused::exhausted(
                format!("{SUBNETS_BASE}/15 has no free subnet for a test network"),
                "choose an isolated network with `lqx recovery set --test-network`",
            )
        })?;
    let overlay = NetworkOptions {
        overlay: true,
        ..NetworkOptions::default()
    };
    let hosts = step
        .state
        .hosts()
        .filter(|it| placement::serves(it).is_ok())
        .count();
    let spreads =
        hosts.min(run.report.vms.len()) > 1 && sdn::check_mtu(step.state, &overlay).is_ok();
    let spec = NetworkCreate {
        name: free_name(&plan.spec.name, "test", &step.state.networks),
        kind: NetworkKind::Isolated { subnet, dhcp: true },
        options: if spreads {
            overlay
        } else {
            NetworkOptions::default()
        },
    };
    let task = TaskId(fresh_id(step, plan.site));
    networks::create(step, id, task, &spec)?;
    step.task_adopt(task, run.report.task);
    run.networks.push(id);
    run.report.needs_cleanup = true;
    Ok(())
}

/// VMs on a host-local network reach each other only if they are on the same host.
fn required_host(state: &State, run: &RunRecord, config: &VmCreate) -> Option<HostId> {
    let binds = |id: NetworkId| {
        connects(config, id) && state.network(id).is_some_and(|it| it.is_host_local())
    };
    let neighbor = copies(state, run).find(|vm| vm.nics.iter().any(|nic| binds(nic.network)));
    neighbor.map(|vm| vm.host)
}

fn connects(config: &VmCreate, network: NetworkId) -> bool {
    config
        .nics
        .iter()
        .any(|it| it.network == Ref::Id(network.0))
}

fn copies<'a>(state: &'a State, run: &'a RunRecord) -> impl Iterator<Item = &'a VmRecord> {
    run.report
        .vms
        .iter()
        .filter_map(move |it| state.vm(it.test_vm?))
}

/// Fails the VMs that came up, but whose real failover would be refused.
pub(super) fn check_failover(step: &Step<'_>, plan: &PlanRecord, run: &mut RunRecord) {
    for entry in &mut run.report.vms {
        if let (RecoveryPhase::Up, Some(point)) = (entry.phase, entry.point)
            && let Some(replica) = step.state.replica(entry.vm)
            && let Err(refused) = mapping::config(step.state, plan, replica, point)
                .and_then(|_| failover::check_standby(step.state, replica, point))
        {
            let context = "the guest came up, but a failover would fail: ";
            refuse(entry, context, &refused, step.at);
        }
    }
}

/// Takes the MAC addresses of `config` from test VMs that could not be deleted. Their guests are on
/// isolated networks, and do not start again.
pub(super) fn release_macs(step: &mut Step<'_>, plan: &PlanRecord, config: &VmCreate) {
    for mac in config.nics.iter().filter_map(|it| it.mac.as_deref()) {
        let (state, mac) = (&*step.state, mac.to_ascii_lowercase());
        let holder = (state.usage.macs.get(&mac)).filter(|id| state.is_recovery_test_vm(**id));
        let Some(mut copy) = holder.and_then(|id| state.vm(*id)).cloned() else {
            continue;
        };
        for nic in copy.nics.iter_mut().filter(|it| it.mac == mac) {
            while step.state.usage.macs.contains_key(&nic.mac) {
                nic.mac = standby::fresh_mac(step, plan.site);
            }
        }
        step.put_vm(copy);
    }
}

/// Whether a test that includes `vm` still has VMs that a reachable host is about to delete.
pub(super) fn remain(state: &State, vm: VmId) -> bool {
    (state.recovery_runs())
        .filter(|run| run.is_cleaning && run.held_vms().any(|it| it.vm == vm))
        .flat_map(|run| copies(state, run))
        .any(|copy| state.host(copy.host).is_some_and(|it| it.is_up()))
}

/// Takes the next step of the cleanup, and returns whether it is complete. A volume or network that
/// a user has attached to something else is kept.
pub(super) fn remove(step: &mut Step<'_>, run: &mut RunRecord) -> bool {
    for task in std::mem::take(&mut run.restores).into_values() {
        // A refusal means that the restore has ended.
        let _ = reports::cancel(step, task);
    }
    let mut are_gone = true;
    for id in run.report.vms.iter().filter_map(|it| it.test_vm) {
        are_gone &= boot_tests::remove_vm(step, id);
    }
    if !are_gone {
        return false;
    }
    run.volumes.retain(|id| {
        disks::discard(step, *id);
        step.state.volume(*id).is_some() && !step.state.usage.volumes.contains_key(id)
    });
    run.networks.retain(|id| {
        let task = step.derived_task(VmId(id.0));
        let refusal = networks::delete(step, *id, task).err().map(|it| it.code);
        step.state.network(*id).is_some() && refusal != Some(ErrorCode::InUse)
    });
    run.volumes.is_empty() && run.networks.is_empty()
}
