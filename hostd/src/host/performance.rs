//! This host's power policy and its use of core scheduling, stored in `/state/cpu.toml`.
//!
//! An older version would refuse further keys in `options.toml` after a rollback.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io};

use api::host_performance::{CpuPolicy, HostPerformance, PowerPolicy};
use api::hosts::CpuWeakness;
use hostd_sys::jail::{SHARED_CORES, has_core_scheduling};
use hostd_sys::lock;
use tracing::warn;

use super::{Roots, is_appliance, meter, text};
use crate::config::{ConfigError, write_durably};

/// The policy in force. All methods block.
#[derive(Debug)]
pub struct Performance {
    file: PathBuf,
    roots: Roots,
    policy: Mutex<CpuPolicy>,
}

impl Performance {
    /// Applies the stored policy. Call it before the daemon creates its Raft log: a host that has a
    /// log but no policy was updated, and keeps the kernel's governor.
    pub fn open(state: &Path, roots: Roots) -> Result<Self, ConfigError> {
        let (file, mut policy) = (state.join("cpu.toml"), CpuPolicy::default());
        match fs::read_to_string(&file) {
            Ok(text) => {
                policy = toml::from_str(&text)
                    .map_err(|error| ConfigError::Parse(file.clone(), Box::new(error)))?;
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(ConfigError::Read(file, error));
            }
            Err(_) if state.join("raft").exists() => policy.power = PowerPolicy::Balanced,
            Err(_) => store(&file, policy)?,
        }
        if let Err(error) = apply(&roots, policy) {
            warn!(?error, "could not apply the CPU policy");
        }
        let policy = Mutex::new(policy);
        Ok(Self {
            file,
            roots,
            policy,
        })
    }

    /// Stores and applies a policy. It stays stored if the kernel refuses it.
    pub fn set(&self, wanted: CpuPolicy) -> Result<(), ConfigError> {
        let mut policy = lock(&self.policy);
        store(&self.file, wanted)?;
        *policy = wanted;
        apply(&self.roots, wanted)
    }

    /// The policy, and what the kernel reports.
    pub fn status(&self) -> HostPerformance {
        let governors = domains(&self.roots).map(|it| text(it.join("scaling_governor")));
        let policy = *lock(&self.policy);
        HostPerformance {
            policy,
            shares_cores: has_threads(&self.roots)
                && !(policy.core_scheduling && has_core_scheduling()),
            governors: Vec::from_iter(BTreeSet::from_iter(governors)),
            overhead: meter::overhead(&self.roots).ok(),
        }
    }
}

/// The weakness of a host that cannot keep VMs off the threads of one core.
pub(super) fn weakness(roots: &Roots) -> Option<CpuWeakness> {
    (is_appliance() && has_threads(roots) && !has_core_scheduling()).then(|| CpuWeakness {
        name: api::host_performance::SHARED_CORES.to_owned(),
        answer: "SMT is active, and the kernel lacks core scheduling".to_owned(),
        open: true,
    })
}

fn has_threads(roots: &Roots) -> bool {
    text(roots.sys.join("devices/system/cpu/smt/active")) == "1"
}

fn store(file: &Path, policy: CpuPolicy) -> Result<(), ConfigError> {
    write_durably(file, toml::to_string(&policy)?.as_bytes())
        .map_err(|error| ConfigError::Write(file.to_owned(), error))
}

fn apply(roots: &Roots, policy: CpuPolicy) -> Result<(), ConfigError> {
    if is_appliance() {
        let switched = match policy.core_scheduling {
            true if !Path::new(SHARED_CORES).exists() => Ok(()),
            true => fs::remove_file(SHARED_CORES),
            false => fs::write(SHARED_CORES, ""),
        };
        switched.map_err(|error| ConfigError::Write(SHARED_CORES.into(), error))?;
    } else if roots.sys == Roots::default().sys {
        // A developer's workstation keeps its settings.
        return Ok(());
    }
    for domain in domains(roots) {
        let available = text(domain.join("scaling_available_governors"));
        let governor = match policy.power {
            PowerPolicy::Performance => "performance",
            PowerPolicy::Balanced if available.contains("schedutil") => "schedutil",
            // In their active modes, `intel_pstate` and `amd-pstate` follow the load by this name.
            PowerPolicy::Balanced => "powersave",
        };
        let path = domain.join("scaling_governor");
        fs::write(&path, governor).map_err(|error| ConfigError::Write(path, error))?;
    }
    Ok(())
}

/// The groups of CPUs that share a frequency. The files of an offline group cannot be read.
fn domains(roots: &Roots) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(roots.sys.join("devices/system/cpu/cpufreq"));
    let paths = entries.into_iter().flatten().flatten().map(|it| it.path());
    paths.filter(|it| !text(it.join("scaling_governor")).is_empty())
}

#[cfg(test)]
mod tests;
