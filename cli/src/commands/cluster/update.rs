//! `lqx cluster update`: a rolling update.
//!
//! The cluster runs the update, and `on_cluster` starts and follows it. `estimate` answers a dry
//! run when the hosts cannot check the image.

mod estimate;
mod on_cluster;

use std::path::PathBuf;
use std::time::Duration;

use api::client::{Client, ClientError};
use clap::Args;

use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::waiting::retry;

/// The major and minor version of the oldest release that a rolling update can start from.
const OLDEST: (u32, u32) = (0, 6);

#[derive(Debug, Args)]
#[command(after_help = "The cluster continues the update if this command is interrupted.")]
pub(crate) struct Update {
    /// System image (limiquantix.efi)
    #[arg(required_unless_present = "control", conflicts_with = "control")]
    file: Option<PathBuf>,
    /// Show the current or last update
    #[arg(long, group = "control")]
    status: bool,
    /// Pause the update after the current host
    #[arg(long, group = "control")]
    pause: bool,
    /// Resume a paused update
    #[arg(long, group = "control")]
    resume: bool,
    /// Delete the uploaded image from the hosts
    #[arg(long, group = "control")]
    discard: bool,
    /// Reboot the hosts even if they could be updated live
    #[arg(long, conflicts_with = "control")]
    reboot: bool,
    /// Only show the host order and evacuation plans; exit with status 1 if VMs block the update
    #[arg(long, conflicts_with = "control")]
    dry_run: bool,
    /// Let VMs that cannot be moved restart with their host
    #[arg(long, conflicts_with = "control")]
    restart_vms: bool,
    /// Treat the remaining VMs as unmovable when none has been moving for this long
    #[arg(long, default_value = "1800", value_name = "SECONDS", value_parser = seconds)]
    timeout: Duration,
    /// Wait this long for a host's backups, before its evacuation and before its reboot
    #[arg(long, default_value = "1800", value_name = "SECONDS", value_parser = seconds)]
    backup_timeout: Duration,
}

pub(super) async fn run(client: &Client, options: &Update, output: Output) -> Result<(), Failure> {
    let Some(file) = &options.file else {
        return on_cluster::control(client, options, output).await;
    };
    std::fs::File::open(file).map_err(Failure::reading(file))?;
    for host in retry(async || client.host_list().await).await?.items {
        check_version(host.name.as_str(), &host.version)?;
    }
    let status = client.cluster_update_get().await?;
    if options.dry_run && on_cluster::is_active(&status) && !on_cluster::is_stored(&status, file)? {
        note(
            "an update is in progress; see `lqx cluster update --status`. The hosts cannot \
             check another image until it ends, so this plan assumes that every host reboots",
        );
        return estimate::show(client, options, output).await;
    }
    match on_cluster::run(client, options, file, status, output).await {
        Err(Failure::Client(ClientError::Refused { status: 403, .. })) if options.dry_run => {
            note("you may not upload the image, so this plan assumes that every host reboots");
            estimate::show(client, options, output).await
        }
        result => result,
    }
}

/// Accepts a version of another form, which a custom image can have.
fn check_version(host: &str, version: &str) -> Result<(), Failure> {
    let mut numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
    let release = numbers.next().zip(numbers.next());
    if release.is_none_or(|it| it >= OLDEST) {
        return Ok(());
    }
    let oldest = format!("{}.{}.0", OLDEST.0, OLDEST.1);
    Err(Failure::Ended(format!(
        "host {host} runs {version}, and a rolling update needs {oldest} or later on every host; \
         nothing was changed\n\
         update the cluster to {oldest} first, with the lqx of {oldest}; or shut down all VMs, \
         then run `lqx host update HOST FILE` and `lqx host reboot HOST` for each host"
    )))
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::check_version;

    #[test]
    fn a_rolling_update_starts_only_from_0_6_0_or_later() {
        for version in ["0.6.0", "0.6.1-rc1", "0.10.0", "1.0.0", "99", ""] {
            assert!(check_version("alpha", version).is_ok(), "{version}");
        }
        expect![[r#"
            host alpha runs 0.5.0, and a rolling update needs 0.6.0 or later on every host; nothing was changed
            update the cluster to 0.6.0 first, with the lqx of 0.6.0; or shut down all VMs, then run `lqx host update HOST FILE` and `lqx host reboot HOST` for each host"#]]
        .assert_eq(&check_version("alpha", "0.5.0").unwrap_err().to_string());
    }
}
