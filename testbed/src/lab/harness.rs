//! Runs an appliance test: prerequisites, time limit, diagnostics and clean-up.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::Lab;
use crate::agent::client::Agent;
use crate::artifacts::{dist, initrd};
use crate::expect::secs;
use crate::needs;

/// Runs a lab test: says what is missing instead of running, and on failure what the machines said.
pub fn lab_test(name: &str, body: impl AsyncFnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    lab_test_within(name, secs(900), body)
}

/// The same for one that takes longer than others.
pub fn lab_test_within(
    name: &str,
    limit: Duration,
    body: impl AsyncFnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    if let Err(missing) = all_there() {
        if std::env::var_os("LQX_LAB_REQUIRED").is_some() {
            return Err(missing.context(format!("{name} cannot run")));
        }
        needs::skip(name, &format!("{missing:#}"));
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut lab = Lab::new(name)?;
        let outcome = match tokio::time::timeout(limit, body(&mut lab)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow::anyhow!(
                "timed out after {} minutes",
                limit.as_secs() / 60
            )),
        };
        if outcome.is_err() {
            lab.diagnose().await;
            return outcome;
        }
        let folder = lab.folder.clone();
        drop(lab);
        if let Err(error) = keep_only_logs(&folder) {
            println!("could not clean up {}: {error}", folder.display());
        }
        Ok(())
    })
}

/// Deletes the disks and images of a test that passed. Those of all tests exceed 40 GB.
fn keep_only_logs(folder: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(path)?;
        } else if path.extension().is_none_or(|it| it != "log" && it != "svg") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Everything any lab test needs, or what is missing.
fn all_there() -> Result<()> {
    for program in [
        "qemu-system-x86_64",
        "setpriv",
        "socat",
        "mkfs.vfat",
        "mcopy",
    ] {
        needs::program(program)
            .with_context(|| format!("`{program}` is not installed: `make deps`"))?;
    }
    for file in [
        "vmlinux",
        "limiquantix.iso",
        "limiquantix.raw",
        "guest/vmlinuz",
        "guest/initrd",
    ] {
        dist(file)?;
    }
    initrd().map(drop)
}

impl Lab {
    /// Prints what the machines said and what their daemons logged.
    async fn diagnose(&mut self) {
        for appliance in &mut self.appliances {
            match appliance.agent().and_then(Agent::kernel_log) {
                Ok(log) => {
                    let lines: Vec<&str> = log.lines().collect();
                    let tail = &lines[lines.len().saturating_sub(30)..];
                    println!("--- kernel log\n{}", tail.join("\n"));
                }
                Err(error) => println!("--- kernel log unavailable: {error:#}"),
            }
            let machine = &appliance.machine;
            println!(
                "--- last serial output of machine `{}` ({})",
                machine.name(),
                machine.accelerator()
            );
            println!(
                "{}\n--- screen\n{}",
                machine.serial().tail(),
                machine.serial().screen()
            );
            match tokio::time::timeout(secs(20), appliance.api.system_logs(None)).await {
                Ok(Ok(lines)) => {
                    println!("--- daemon log");
                    for line in lines.items.iter().rev().take(100).rev() {
                        println!("{} {}", line.level, line.message);
                    }
                }
                Ok(Err(error)) => println!("--- daemon log unavailable: {error}"),
                Err(_) => println!("--- the daemon does not respond"),
            }
        }
        println!("--- logs are in {}", self.folder.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_keeps_only_logs() -> Result<()> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join("nfs"))?;
        for name in ["serial.log", "disk.raw", "initrd", "nfs/volume"] {
            fs::write(folder.path().join(name), name)?;
        }
        keep_only_logs(folder.path())?;
        let names = fs::read_dir(folder.path())?.map(|entry| Ok(entry?.file_name()));
        assert_eq!(names.collect::<Result<Vec<_>>>()?, ["serial.log"]);
        Ok(())
    }
}
