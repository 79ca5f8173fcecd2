//! Shared by the tests that are lists of steps: step selection, a progress log, clean-up and the
//! hosts' logs.

use std::fmt::Debug;
use std::fs::File;
use std::io::Write;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::{Client, ClientError};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, Lab};

/// The steps that the environment variable names, or else those of `own`, in the order of `all`.
pub fn select(variable: &str, own: &str, all: &[&'static str]) -> Result<Vec<&'static str>> {
    let list = std::env::var(variable).unwrap_or_else(|_| own.to_owned());
    let named: Vec<&str> = list.split(',').map(str::trim).collect();
    for step in &named {
        let is_known = all.iter().any(|known| known == step);
        ensure!(is_known, "{variable}: `{step}` is not one of {all:?}");
    }
    let all = all.iter().copied();
    Ok(all.filter(|step| named.contains(step)).collect())
}

/// Prints timestamped lines, and copies them to a file that can be followed during the test.
pub struct Progress {
    started: Instant,
    file: File,
}

impl Progress {
    pub fn new(lab: &Lab) -> Result<Self> {
        Ok(Self {
            started: Instant::now(),
            file: File::create(lab.file("steps.log"))?,
        })
    }

    pub fn say(&self, text: &str) {
        let seconds = self.started.elapsed().as_secs();
        let line = format!("[{:02}:{:02}] {text}", seconds / 60, seconds % 60);
        println!("{line}");
        if let Err(error) = writeln!(&self.file, "{line}") {
            println!("could not write steps.log: {error}");
        }
    }

    /// Runs a step on a shared cluster, and prints its duration.
    pub async fn step<T>(&self, name: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.say(&format!("step {name}"));
        let started = Instant::now();
        let outcome = Box::pin(work).await.with_context(|| format!("step {name}"));
        match &outcome {
            Ok(_) => self.say(&format!("step {name} took {:.0?}", started.elapsed())),
            Err(error) => self.say(&format!("FAILED: {error:#}")),
        }
        outcome
    }
}

/// Powers a VM off and purges it with its volumes, so that the next step has their space.
pub async fn remove_vm(api: &Client, name: &str) -> Result<()> {
    let vm = api.vm_get(name).await?;
    match api.vm_kill(name).await {
        // A host that has just rejoined may not learn the outcome. The VM's phase shows it.
        Err(error) if error.code() == Some(api::ErrorCode::Timeout) => {
            println!("the outcome of the power-off is unknown: {error}");
            eventually("the VM is powered off", BOOT, async || {
                if api.vm_get(name).await?.phase == api::vms::VmPhase::Stopped {
                    return Ok(Some(()));
                }
                api.vm_kill(name).await?;
                Ok(None)
            })
            .await?;
        }
        accepted => drop(api.task_wait(accepted?.task, BOOT).await?),
    }
    // A migration's clean-up can delay a deletion.
    let delete = async || {
        Ok(Some(
            api.call(&api::endpoints::vm_delete, &[&name], &[("purge", 1)], &())
                .await?
                .task,
        ))
    };
    let task = eventually("the VM can be deleted", BOOT, delete).await?;
    api.task_wait(task, BOOT).await?;
    for disk in vm.disks {
        let delete = async || {
            Ok(Some(
                api.call(
                    &api::endpoints::volume_delete,
                    &[&disk.volume],
                    &[("purge", 1)],
                    &(),
                )
                .await?
                .task,
            ))
        };
        let task = eventually("the volume can be deleted", BOOT, delete).await?;
        api.task_wait(task, BOOT).await?;
    }
    Ok(())
}

/// Appends the logs of each host that is on to `appliance-N.host.log`.
pub async fn save_logs(lab: &mut Lab) {
    let folder = lab.folder().to_owned();
    for appliance in lab.appliances() {
        if !appliance.machine.is_on() {
            continue;
        }
        let path = folder.join(format!("{}.host.log", appliance.machine.name()));
        let text = logs(appliance).await;
        let file = File::options().create(true).append(true).open(&path);
        if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
            println!("could not write {}: {error}", path.display());
        }
    }
}

async fn logs(appliance: &mut Appliance) -> String {
    let kernel = match appliance.machine.has_agent() {
        true => appliance.agent().and_then(|agent| agent.kernel_log()),
        false => Ok("unavailable without the lab agent".to_owned()),
    };
    let kernel = kernel.unwrap_or_else(|error| format!("unavailable: {error:#}"));
    let mut text = format!("=== kernel log\n{kernel}\n=== host log\n");
    match reply(appliance.api.system_logs(None)).await {
        Ok(log) => {
            for line in log.items {
                text += &format!("{} {} {}\n", line.at.0, line.level, line.message);
            }
        }
        Err(error) => text += &format!("unavailable: {error:#}\n"),
    }
    text
}

/// Limits the wait for a host that may hang.
pub async fn reply<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<T> {
    Ok(tokio::time::timeout(secs(30), request).await??)
}

pub fn shown<T: Debug>(title: &str, value: Result<T>) -> String {
    match value {
        Ok(value) => format!("{title}: {value:?}"),
        Err(error) => format!("{title} unavailable: {error:#}"),
    }
}
