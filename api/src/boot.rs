//! A host's installed versions and boot security.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::users::Secret;

/// A host's installed versions and boot security.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostBoot {
    /// Running version.
    pub running: String,
    /// Whether the running version has yet to pass its health checks.
    pub on_trial: bool,
    /// Health checks that the version on trial currently fails.
    pub failing_checks: Vec<String>,
    /// Update that starts at the next boot.
    pub staged: Option<String>,
    /// Version that the host booted, if a live update has replaced it since.
    #[serde(default)]
    pub booted: Option<String>,
    /// Digest of everything that only a reboot replaces. Absent if the host's version has no live
    /// updates.
    #[serde(default)]
    pub platform: Option<String>,
    /// Reason that the staged update cannot be activated without a reboot.
    #[serde(default)]
    pub reboot_reason: Option<String>,
    /// Number of VMs that the last live update has yet to live-upgrade.
    #[serde(default)]
    pub pending_vm_upgrades: u32,
    /// VMs that the last live update left on their old VMM, each with the reason.
    #[serde(default)]
    pub failed_vm_upgrades: Vec<String>,
    /// Version that a rollback returns to.
    pub previous: Option<String>,
    /// Reason that a rollback would be refused.
    pub rollback_blocker: Option<String>,
    /// Version and cause of the last rollback. The next update clears this field.
    pub last_rollback: Option<String>,
    /// SHA-256 fingerprints of the certificates that may sign an update.
    pub trusted_keys: Vec<String>,
    /// Whether Secure Boot is enabled.
    pub secure_boot: bool,
    /// Whether the host has a TPM 2.0.
    pub tpm: bool,
    /// Whether the state partition is encrypted.
    pub state_encrypted: bool,
    /// Whether the data partition, and every disk that this host adds to a pool, is encrypted.
    #[serde(default)]
    pub data_encrypted: bool,
    /// PCRs that the TPM checks before it releases the state partition's key.
    pub sealed_pcrs: Vec<u32>,
    /// Kernel settings of the next boot.
    #[serde(default)]
    pub kernel_settings: Vec<String>,
    /// Whether the host supports VMware Tools from its next boot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vmware_tools: bool,
    /// Gaps in the host's boot security.
    pub warnings: Vec<String>,
}

/// Request to replace a host's kernel settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HostKernelSettings {
    /// Settings from the manual's list, such as `iommu=pt`.
    pub settings: Vec<String>,
}

/// Request to change a host's support for VMware Tools.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct HostVmwareTools {
    /// Whether KVM is loaded with `enable_vmware_backdoor=1`, which affects all VMs of the host.
    pub enabled: bool,
}

/// The key that unlocks a host's state partition and encrypted disks without the TPM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostRecoveryKey {
    /// Eight groups of five digits.
    pub recovery_key: Secret,
}

/// A host's recovery key, as the cluster stores it. The last key of a host is its present one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoredRecoveryKey {
    /// Host ID. The host may have been removed.
    pub host: crate::ids::HostId,
    /// Host name.
    pub name: crate::names::Name,
    /// Eight groups of five digits.
    pub recovery_key: Secret,
    /// When the cluster first stored the key.
    pub stored_at: crate::units::Millis,
    /// Whether an administrator had read the key before.
    pub was_read: bool,
}

/// The recovery keys of present and former hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StoredRecoveryKeys {
    /// The keys, oldest first.
    pub keys: Vec<StoredRecoveryKey>,
}

/// Request to unlock the replicated pool's disks that another installation has encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostDisksUnlock {
    /// Recovery key of the installation that last used the disks. The key is not stored.
    pub recovery_key: Secret,
}
