//! A seeded walk through everyday operations on a running Linux guest. After each step, the API
//! and the guest must agree with a model. `docs/test-design.md` describes the checks.

mod guest;
mod model;
mod operations;

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::images::ImageKind;
use api::vms::{MachineType, Vm};
use hostd_testing::Random;
use testbed::cluster::upload_guest;
use testbed::expect::{eventually, secs};
use testbed::guest::{demonstration, initramfs_with};
use testbed::lab::{BOOT, Lab, lab_test_within};

use self::guest::{Guest, check_record};
use self::model::Operation::{self, GuestReboot, RevertDisks, RevertHardware};
use self::model::{Model, ONCE_PER_VM, REPEATABLE, SLOTS};
use crate::migration::fixture::form;
use crate::mixed::scenario::variable;
use crate::steps::{Progress, reply, save_logs, shown};

const INITRD: &str = "walk-initrd";
const DRIVERS: [&str; 5] = [
    "virtio_pci",
    "virtio_blk",
    "virtio_net",
    "virtio_balloon",
    "virtio_mem",
];
/// A long run continues with the next seed after a failure, until this many have failed.
const FAILURES_MAX: usize = 4;

/// The life of one VM, which one seed determines.
struct Walk<'a> {
    api: &'a Client,
    hosts: &'a [Host],
    /// The index of the VM's host.
    host: usize,
    vm: String,
    model: Model,
    random: Random,
    history: Vec<String>,
}

#[test]
#[ignore = "full tier: boots two appliances and six guests"]
fn a_linux_guest_matches_the_api_after_each_operation() -> Result<()> {
    let first = variable("LQX_WALK_SEED")?.unwrap_or(1);
    let duration = secs(60 * variable("LQX_WALK_MINUTES")?.unwrap_or(0));
    lab_test_within("walk", duration + secs(2400), async |lab| {
        let (progress, started) = (Progress::new(lab)?, Instant::now());
        let hosts = progress.step("cluster", prepare(lab)).await?;
        let api = lab.appliances()[0].api.clone();
        let mut failures = Vec::new();
        for seed in first.. {
            let mut walk = Walk {
                api: &api,
                hosts: &hosts,
                host: 0,
                vm: format!("walk-{seed}"),
                model: Model::default(),
                random: Random(seed),
                history: Vec::new(),
            };
            progress.say(&format!("LQX_WALK_SEED={seed}"));
            // Even seeds find what goes wrong only the second time.
            let repeats = if seed % 2 == 0 { 2 } else { 1 };
            if let Err(error) = walk.run(repeats, &progress).await {
                let steps = walk.history.join("\n");
                failures.push(format!("LQX_WALK_SEED={seed}, after:\n{steps}\n{error:#}"));
                walk.abandon().await;
                save_logs(lab).await;
            }
            if started.elapsed() >= duration || failures.len() == FAILURES_MAX {
                break;
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    })
}

async fn prepare(lab: &mut Lab) -> Result<Vec<Host>> {
    let (machines, initrd) = (lab.machines(2)?, lab.file("walk.initrd"));
    let script = include_str!("walk/guest.sh");
    let archive = initramfs_with(&DRIVERS, |_, tree| tree.bytes("lab/walk", 0o755, script))?;
    fs::write(&initrd, archive)?;
    let hosts = form(lab, machines).await?;
    let (first, name) = (&lab.appliances()[0], &hosts[0].name);
    upload_guest(first, name).await?;
    first
        .upload_to(name, INITRD, ImageKind::Initrd, &initrd)
        .await?;
    let mut probe = demonstration("probe")?;
    probe.machine = Some(MachineType::LATEST);
    eventually("the cluster has raised its level", BOOT, async || {
        Ok(Some(first.api.vm_create(&probe).await?))
    })
    .await?;
    Ok(hosts)
}

impl Walk<'_> {
    async fn run(&mut self, repeats: usize, progress: &Progress) -> Result<()> {
        let boot = async {
            self.create().await?;
            self.check(true).await
        };
        progress.step("boot", boot).await?;
        let mut left = REPEATABLE.repeat(repeats);
        left.extend(ONCE_PER_VM);
        while let Some(operation) = self.choose(&mut left) {
            let name = format!("{} {operation:?}", self.history.len() + 1);
            self.history.push(name.clone());
            let boots = matches!(operation, GuestReboot | RevertDisks | RevertHardware);
            let step = async {
                self.perform(operation).await?;
                self.check(boots).await
            };
            progress.step(&name, step).await?;
        }
        progress.step("delete", self.delete(&self.vm)).await
    }

    /// Takes a possible operation from `left`. If there is none, returns a prerequisite.
    fn choose(&mut self, left: &mut Vec<Operation>) -> Option<Operation> {
        let possible = (0..left.len()).filter(|it| self.model.prerequisite(left[*it]).is_none());
        match self.random.take(possible.collect()) {
            Some(index) => Some(left.remove(index)),
            None => self.model.prerequisite(*left.first()?),
        }
    }

    /// Checks both views, and then writes new data for the next step to preserve.
    async fn check(&mut self, boots: bool) -> Result<()> {
        let vm = self.check_api().await?;
        let (machine, slot) = (&mut self.model.machine, self.random.below(SLOTS));
        let mut guest = Guest::checked(self.api, &vm, machine, boots).await?;
        guest.write(machine, slot, self.history.len()).await
    }

    /// The record must be final as soon as the task has ended.
    async fn check_api(&self) -> Result<Vm> {
        let vm = self.api.vm_get(&self.vm).await?;
        check_record(&vm, &self.model.machine)?;
        ensure!(
            vm.host == self.hosts[self.host].id && vm.migration_task.is_none(),
            "{vm:?}"
        );
        let snapshots = Vec::from_iter(vm.snapshots.iter().map(|it| it.name.as_str()));
        let expected = Vec::from_iter(self.model.snapshots.iter().map(|it| it.name.as_str()));
        ensure!(
            snapshots == expected,
            "snapshots {snapshots:?}, not {expected:?}"
        );
        for disk in &self.model.detached {
            let volume = self.api.volume_get(disk.volume).await;
            let volume = volume.context("a detached volume must be kept")?;
            ensure!(volume.attached_to.is_none(), "{volume:?}");
        }
        Ok(vm)
    }

    /// Prints the logs of the VM and its clone, and frees their memory for the next walk.
    async fn abandon(&self) {
        for vm in [self.vm.clone(), format!("{}-clone", self.vm)] {
            for log in [
                reply(self.api.vm_log(&vm)).await,
                reply(self.api.vm_vmm_log(&vm)).await,
            ] {
                let log = log.unwrap_or_else(|error| format!("unavailable: {error:#}"));
                let lines = Vec::from_iter(log.lines());
                println!(
                    "--- {vm}\n{}",
                    lines[lines.len().saturating_sub(80)..].join("\n")
                );
            }
            println!("{}", shown("power-off", reply(self.api.vm_kill(&vm)).await));
        }
    }
}
