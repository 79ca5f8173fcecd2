//! Shared by the tests that are lists of steps: step selection, a progress log and the hosts' logs.

use std::fmt::Debug;
use std::fs::File;
use std::io::Write;
use std::time::Instant;

use anyhow::{Result, ensure};
use api::client::ClientError;
use testbed::expect::secs;
use testbed::lab::{Appliance, Lab};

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
    let kernel = appliance.agent().and_then(|agent| agent.kernel_log());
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
