//! The `lqx host` commands for boot status, rollback and disk encryption.

use api::boot::{HostBoot, HostDisksUnlock, HostKernelSettings, HostVmwareTools};
use api::client::Client;
use api::names::Ref;
use api::users::Secret;
use clap::Subcommand;

use crate::args::CommaList;
use crate::failure::Failure;
use crate::output::{Details, Output, note, time, yes_no};
use crate::terminal::RECOVERY_KEY;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Reboot a host into its previous version; its guests are shut down and then started again
    Rollback {
        /// Host name or ID
        host: Ref,
        /// Continue even if the quorum or a pool is lost, or a guest loses power
        #[arg(long)]
        force: bool,
    },
    /// Show a host's installed versions, Secure Boot state and disk encryption
    BootStatus {
        /// Host name or ID
        host: Ref,
    },
    /// Print the key that unlocks a host's encrypted disks without the TPM
    RecoveryKey {
        /// Host name or ID; the host can be down or removed [default: list the keys of all hosts]
        host: Option<Ref>,
        /// Replace the key first; the old key stops working
        #[arg(long, requires = "host")]
        rotate: bool,
    },
    /// Unlock a replicated pool's disks with the recovery key of their previous host
    UnlockDisks {
        /// Name or ID of the host that has the disks now
        host: Ref,
        /// Read the key from standard input instead of LQX_RECOVERY_KEY or a prompt
        #[arg(long)]
        key_stdin: bool,
    },
    /// Replace the kernel settings that a host applies from its next boot
    KernelSettings {
        /// Host name or ID
        host: Ref,
        /// Settings such as iommu=pt; empty for none
        #[arg(long, value_name = "SETTING,...")]
        set: CommaList<String>,
    },
    /// Choose whether a host supports VMware Tools from its next boot
    VmwareTools {
        /// Host name or ID
        host: Ref,
        /// Whether KVM opens VMware's I/O ports to the programs of all guests
        #[arg(long, value_name = "yes|no", value_parser = crate::args::yes_or_no, action = clap::ArgAction::Set, required = true)]
        enable: bool,
    },
    /// Skip the TPM's boot checks once, before a firmware or Secure Boot change
    SuspendTpmChecks {
        /// Host name or ID
        host: Ref,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Rollback { host, force } => {
            let update = match force {
                true => client.host_rollback_force(&host).await?,
                false => client.host_rollback(&host).await?,
            };
            if !force {
                super::await_power(client, &host).await?;
            }
            output.object(
                &update,
                format!("host {host} is rebooting into {}", update.next),
            )
        }
        Command::BootStatus { host } => {
            let status = client.host_boot_get(&host).await?;
            output.object(&status, details(&status))
        }
        Command::RecoveryKey { host: None, .. } => {
            let keys = client.cluster_recovery_keys().await?.keys;
            if keys.is_empty() {
                note("no host is encrypted, which needs a TPM 2.0 during its installation");
            }
            output.list(&keys, &["host", "recovery key", "stored"], |it| {
                vec![
                    it.name.to_string(),
                    it.recovery_key.0.clone(),
                    time(it.stored_at),
                ]
            })
        }
        Command::RecoveryKey {
            host: Some(host),
            rotate,
        } => {
            let key = match rotate {
                true => client.host_recovery_key_rotate(&host).await?,
                false => client.host_recovery_key(&host).await?,
            };
            output.object(&key, &key.recovery_key.0)
        }
        Command::UnlockDisks { host, key_stdin } => {
            let recovery_key = Secret(match key_stdin {
                true => crate::terminal::wrapped_code()?,
                false => RECOVERY_KEY.read(false)?,
            });
            let request = HostDisksUnlock { recovery_key };
            let status = client.host_disks_unlock(&host, &request).await?;
            note(match status.state_encrypted {
                true => "the disks now use this host's recovery key; store it outside the cluster",
                false => "warning: this host stores the key of these disks unencrypted",
            });
            let text = "unlocked the disks that this key opens; continue with `lqx pool recover`";
            output.object(&status, text)
        }
        Command::KernelSettings { host, set } => {
            let mut request = HostKernelSettings::default();
            request.settings = set.0;
            let status = client.host_kernel_settings_set(&host, &request).await?;
            output.object(&status, format!("reboot host {host} to apply the settings"))
        }
        Command::VmwareTools { host, enable } => {
            let mut request = HostVmwareTools::default();
            request.enabled = enable;
            let status = client.host_vmware_tools_set(&host, &request).await?;
            output.object(&status, format!("reboot host {host} to apply the setting"))
        }
        Command::SuspendTpmChecks { host } => {
            let status = client.host_tpm_suspend(&host).await?;
            output.object(
                &status,
                format!("TPM checks on host {host} resume after its next boot"),
            )
        }
    }
}

fn details(status: &HostBoot) -> Details {
    let mut details = Details::default();
    details
        .add("Running", &status.running)
        .each("Booted", &status.booted)
        .each("Platform", &status.platform)
        .add("On trial", yes_no(status.on_trial))
        .each("Failing check", &status.failing_checks)
        .each("Staged", &status.staged)
        .each("Needs reboot", &status.reboot_reason)
        .each(
            "VMs to upgrade",
            std::num::NonZeroU32::new(status.pending_vm_upgrades),
        )
        .each("Not upgraded", &status.failed_vm_upgrades)
        .each("Previous", &status.previous)
        .each("No rollback", &status.rollback_blocker)
        .each("Last rollback", &status.last_rollback)
        .each("Trusted key", &status.trusted_keys)
        .add("Secure Boot", yes_no(status.secure_boot))
        .add("TPM 2.0", yes_no(status.tpm))
        .add("State encrypted", yes_no(status.state_encrypted))
        .add("Data encrypted", yes_no(status.data_encrypted))
        .joined("Sealed to PCRs", &status.sealed_pcrs)
        .each("Kernel setting", &status.kernel_settings)
        .add("VMware Tools at next boot", yes_no(status.vmware_tools))
        .each("Warning", &status.warnings);
    details
}
