//! `lqx cluster update`: a rolling update.
//!
//! From level 5, the cluster runs the update (`on_cluster`). This file drives older clusters:
//!
//! ```text
//! each host:  upload ─► evacuate ─► reboot ─► wait for its version and vote ─► exit maintenance
//! ```
//! Before a host is evacuated, a replicated pool must have all copies of its data.
//! The evacuation and the reboot each wait for the backups of the host's VMs.
//! Every step can be repeated, so running the command again resumes an interrupted update.

mod on_cluster;
mod redundancy;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::hosts::{Host, HostPhase, HostUpdate, MaintenanceSet, Voting};
use api::names::Ref;
use api::system::{PowerAction, PowerRequest};
use api::vms::VmPhase;
use clap::Args;
use serde_json::json;

use super::journal::{Entry, Journal};
use crate::args::seconds;
use crate::commands::backup::running::wait_for_backups;
use crate::commands::host::install_update;
use crate::commands::host::maintenance::{reasons, remaining, wait_for_evacuation};
use crate::commands::host::plan::Plan;
use crate::config::Config;
use crate::failure::{Failure, if_supported};
use crate::output::{Output, joined, note};
use crate::waiting::{POLL_EVERY, retry, retry_if};

/// Long enough for three boots of an unhealthy version and one of the previous version.
const BOOT_WITHIN: Duration = Duration::from_secs(2700);
/// A host reports its version within this time after it comes up.
const REPORTS_WITHIN: Duration = Duration::from_secs(60);
/// A host that has just rebooted needs some time to mount its pools before it can take VMs.
const SETTLES_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(
    after_help = "The cluster continues the update if this command is interrupted. With hosts older\n\
                  than 0.4.0, run the same command again on the same computer."
)]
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
    /// Drive the update from this computer, as for hosts older than 0.4.0; always reboots
    #[arg(long, conflicts_with = "control")]
    client_driven: bool,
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

/// The update of one host.
struct Step<'a> {
    client: &'a Client,
    options: &'a Update,
    file: &'a Path,
    host: Host,
    journal: Journal,
    /// Set if an earlier run was interrupted on this host.
    entry: Option<Entry>,
}

pub(super) async fn run(client: &Client, options: &Update, output: Output) -> Result<(), Failure> {
    let Some(file) = &options.file else {
        return on_cluster::control(client, options, output).await;
    };
    std::fs::File::open(file).map_err(Failure::reading(file))?;
    let status = if_supported(client.cluster_update_get().await)?;
    let Some(status) = status.filter(|it| it.available) else {
        return drive(client, options, file, output).await;
    };
    let (config, mut is_local) = (Config::path()?, options.client_driven);
    for host in client.host_list().await?.items {
        is_local |= Journal::of(&config, &host).read()?.is_some();
    }
    if on_cluster::is_active(&status) {
        if options.dry_run && (is_local || !on_cluster::is_stored(&status, file)?) {
            note(
                "an update is in progress; see `lqx cluster update --status`. The hosts cannot \
                 check another image until it ends, so this plan assumes that every host reboots",
            );
            is_local = true;
        } else if is_local {
            return Err(on_cluster::in_progress());
        }
    }
    if !options.dry_run && !is_local && !on_cluster::is_active(&status) {
        check_key_server(client).await?;
    }
    if !is_local {
        match on_cluster::run(client, options, file, status, output).await {
            Err(Failure::Client(ClientError::Refused { status: 403, .. })) if options.dry_run => {
                note("you may not upload the image, so this plan assumes that every host reboots");
            }
            result => return result,
        }
    }
    drive(client, options, file, output).await
}

/// A restart would cost a host the keys that it has in memory. Hosts of 0.4.0 do not check this.
async fn check_key_server(client: &Client) -> Result<(), Failure> {
    let status = retry(async || if_supported(client.encryption_get().await)).await?;
    let Some(status) = status.filter(|it| it.key_server.is_some()) else {
        return Ok(());
    };
    // A server that answers may only have destroyed a key that nothing needs.
    let current = status.current_key.as_ref();
    let has_unused_key = status
        .keys
        .iter()
        .any(|it| it.wrapped_keys == 0 && current != Some(&it.id));
    let hosts = retry(async || client.host_list().await).await?.items;
    for host in hosts.iter().filter(|it| it.phase == HostPhase::Up) {
        let report = status.hosts.iter().find(|it| it.host == host.id);
        if let Some(problem) = report.and_then(|it| it.problem.as_ref())
            && !(has_unused_key && may_concern_one_key(&host.version, problem))
        {
            return Err(Failure::Ended(format!(
                "host {} cannot fetch its keys: {problem}; restore the key server, then run this \
                 command again",
                host.name
            )));
        }
    }
    Ok(())
}

/// Hosts of 0.4.0 say so only in their message. Later hosts check the keys in use themselves.
fn may_concern_one_key(version: &str, problem: &str) -> bool {
    !version.starts_with("0.4.") || problem.contains("was refused")
}

async fn drive(
    client: &Client,
    options: &Update,
    file: &Path,
    output: Output,
) -> Result<(), Failure> {
    let config = Config::path()?;
    let connected = client.system_get().await?.host;
    let (mut steps, mut skipped) = (Vec::new(), String::new());
    for host in client.host_list().await?.items {
        let journal = Journal::of(&config, &host);
        let entry = journal.read()?;
        if host.phase == HostPhase::Up || entry.is_some() {
            steps.push(Step {
                client,
                options,
                file,
                host,
                journal,
                entry,
            });
        } else if host.phase == HostPhase::Silent {
            skipped += &format!(
                "\nhost {} is unreachable; update it when it is back",
                host.name
            );
        }
    }
    let central = match client.overlay_get().await.map_err(Failure::from) {
        Ok(overlay) => overlay.central,
        Err(failure) if failure.is_transient() => return Err(failure),
        // Version 0.1.0 has no overlays, and lacks the endpoint.
        Err(_) => None,
    };
    // Finish an interrupted host before a second one goes down. The connected host is last, except
    // that OVN's central services must be updated after all of its controllers.
    steps.sort_by_key(|step| {
        let id = Some(step.host.id);
        (step.entry.is_none(), id == central, id == connected)
    });
    let evacuate = steps.iter().filter(|step| !step.host.witness).count() > 1;
    let order: Vec<_> = steps.iter().map(|step| &step.host.name).collect();
    let mut text = format!("Update order: {}{skipped}", joined(&order));
    let mut plans = Vec::new();
    if evacuate {
        for step in steps.iter().filter(|step| step.host.phase == HostPhase::Up) {
            match Plan::of(client, &step.host).await {
                Ok(plan) => {
                    text += &format!("\n{}", plan.text());
                    plans.push(plan);
                }
                Err(failure) if options.dry_run => return Err(failure),
                // The host may be up to date already. If not, its own step checks again.
                Err(failure) => {
                    text += &format!("\n{}: no evacuation plan: {failure}", step.host.name)
                }
            }
        }
        text += "\nEach plan assumes the current placement; a VM may move more than once.";
    } else {
        let vms = client.vm_list().await?.items;
        let running = vms.iter().filter(|vm| vm.phase == VmPhase::Running).count();
        text += &format!(
            "\nNo other host is available: {running} running VM(s) restart with the host."
        );
    }
    let warnings = Vec::from_iter(redundancy::warning(client).await?);
    for warning in &warnings {
        text += &format!("\nwarning: {warning}");
    }
    if options.dry_run {
        output.object(
            &json!({ "order": order, "plans": plans, "warnings": warnings }),
            text,
        )?;
        return plans
            .iter()
            .filter(|_| !options.restart_vms)
            .try_for_each(Plan::check);
    }
    note(&text);
    let mut results = Vec::new();
    for mut step in steps {
        let version = step.run(evacuate).await?;
        results.push(json!({ "host": step.host.name, "version": version }));
    }
    output.object(
        &results,
        format!("all reachable hosts are up to date{skipped}"),
    )
}

impl Step<'_> {
    /// Returns the version that the host runs afterwards.
    async fn run(&mut self, evacuate: bool) -> Result<String, Failure> {
        if self.entry.is_some() {
            self.note("resuming the interrupted update once the host is up");
            self.wait_until(|host| host.map(|_| ())).await?;
        }
        let name = Ref::Name(self.host.name.clone());
        let update = retry(async || install_update(self.client, &name, self.file).await).await?;
        let HostUpdate { running, next } = &update;
        if running == next {
            self.note(&format!("runs {next} already"));
            self.release().await?;
            return Ok(update.next);
        }
        check_key_server(self.client).await?;
        redundancy::wait_for_copies(self.client, &self.host.name).await?;
        if evacuate {
            self.evacuate().await?;
        }
        if let Some(backup) = self.wait_for_backups().await? {
            self.release().await?;
            return Err(Failure::Timeout(format!(
                "host {name} was not rebooted because {backup} has not finished; \
                 wait for the task or cancel it, then run this command again"
            )));
        }
        let healthy = self.reboot(&update).await?;
        self.release().await?;
        if !healthy {
            return Err(Failure::Ended(format!(
                "host {name} rolled back to {running} because {next} was not healthy there; \
                 no further hosts were updated"
            )));
        }
        self.note(&format!("updated to {next}"));
        Ok(update.next)
    }

    async fn evacuate(&mut self) -> Result<(), Failure> {
        if self.current().await?.maintenance.is_none() {
            // A cluster with older hosts does not wait by itself.
            if let Some(backup) = self.wait_for_backups().await? {
                self.note(&format!("continuing although {backup} has not finished"));
            }
            self.check_plan().await?;
            self.note("entering maintenance mode");
            self.record(Entry::Entering);
            let enter = async || self.set_maintenance(true).await;
            let host = redundancy::when_safe(&self.host.name, enter).await?;
            if let Some(mode) = host.maintenance {
                self.record(Entry::Entered(mode.since));
            }
        } else if self.entry.is_none() {
            self.record(Entry::Unchanged);
        }
        let host = wait_for_evacuation(self.client, self.host.id, self.options.timeout).await?;
        match remaining(&host) {
            [] => {}
            vms if self.options.restart_vms => {
                self.note(&format!("these VMs restart with the host:{}", reasons(vms)))
            }
            vms => {
                self.release().await?;
                return Err(self.blocked(&reasons(vms)));
            }
        }
        Ok(())
    }

    /// Includes queued backups and verifications, which also fail when their host reboots.
    async fn wait_for_backups(&self) -> Result<Option<String>, Failure> {
        let mut vms = retry(async || self.client.vm_list().await).await?.items;
        vms.retain(|vm| vm.host == self.host.id);
        wait_for_backups(self.client, self.options.backup_timeout, |backup| {
            vms.iter().any(|vm| vm.id == backup.vm)
        })
        .await
    }

    /// Fails before any VM is moved if the host cannot be evacuated completely.
    async fn check_plan(&self) -> Result<(), Failure> {
        if self.options.restart_vms {
            return Ok(());
        }
        let deadline = Instant::now() + SETTLES_WITHIN.min(self.options.timeout);
        let blockers = async || {
            Plan::of(self.client, &self.host)
                .await
                .map(|plan| plan.blockers())
        };
        let mut reasons = retry(&blockers).await?;
        if !reasons.is_empty() {
            self.note("waiting briefly for VMs that cannot be moved now");
        }
        while !reasons.is_empty() {
            if Instant::now() >= deadline {
                return Err(self.blocked(&reasons));
            }
            tokio::time::sleep(POLL_EVERY).await;
            reasons = retry(&blockers).await?;
        }
        Ok(())
    }

    fn blocked(&self, reasons: &str) -> Failure {
        Failure::Ended(format!(
            "host {} was not rebooted because these VMs cannot be moved:{reasons}\n\
             stop them, or use --restart-vms to restart them with their host",
            self.host.name
        ))
    }

    /// Returns whether the host came back with the new version rather than rolling back.
    async fn reboot(&self, update: &HostUpdate) -> Result<bool, Failure> {
        let votes = |host: &Host| matches!(host.voting, Some(Voting::Votes | Voting::Leads));
        let voted = votes(&self.current().await?);
        self.note("rebooting");
        let request = PowerRequest {
            action: PowerAction::Reboot,
        };
        // After a broken connection the request may have arrived, so it is not repeated.
        let undelivered = |failure: &Failure| {
            matches!(
                failure,
                Failure::Client(
                    ClientError::Connect { .. } | ClientError::Refused { status: 503, .. }
                )
            )
        };
        let send = async || self.client.host_power(self.host.id, &request).await;
        let reboot = async || retry_if(&undelivered, &send).await;
        redundancy::when_safe(&self.host.name, reboot).await?;
        let mut last_down: Option<Instant> = None;
        self.wait_until(|host| {
            let Some(host) = host else {
                last_down = Some(Instant::now());
                return None;
            };
            if host.version == update.next && (votes(&host) || !voted) {
                return Some(true);
            }
            (host.version == update.running && last_down?.elapsed() > REPORTS_WITHIN)
                .then_some(false)
        })
        .await
    }

    /// Polls until `decide` returns a result. Its argument is `None` while the host is down
    /// or on trial.
    async fn wait_until<T>(
        &self,
        mut decide: impl FnMut(Option<Host>) -> Option<T>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + BOOT_WITHIN;
        while Instant::now() < deadline {
            let host = match self
                .client
                .host_get(self.host.id)
                .await
                .map_err(Failure::from)
            {
                Err(failure) if failure.is_transient() => None,
                other => Some(other?).filter(|host| host.phase == HostPhase::Up),
            };
            let host = match host {
                Some(host) if self.is_on_trial(&host).await => None,
                other => other,
            };
            if let Some(result) = decide(host) {
                return Ok(result);
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
        Err(Failure::Timeout(format!(
            "host {} is not back after {} minutes; check its console and `lqx host show`",
            self.host.name,
            BOOT_WITHIN.as_secs() / 60
        )))
    }

    /// Whether the host may still roll back by itself.
    async fn is_on_trial(&self, host: &Host) -> bool {
        match self
            .client
            .host_boot_get(host.id)
            .await
            .map_err(Failure::from)
        {
            Ok(boot) => boot.on_trial || boot.running != host.version,
            Err(failure) if failure.is_transient() => true,
            // An older server lacks the endpoint. A host that is up has network and quorum.
            Err(_) => {
                host.version != self.host.version && self.host.inventory.kvm && !host.inventory.kvm
            }
        }
    }

    /// Exits maintenance mode, unless an administrator entered it.
    async fn release(&self) -> Result<(), Failure> {
        let host = self.current().await?;
        if self.entry.is_some_and(|entry| entry.owns(&host)) {
            self.set_maintenance(false).await?;
        } else if host.maintenance.is_some() {
            self.note("stays in maintenance mode until you run `lqx host maintenance off`");
        }
        self.journal.clear()
    }

    async fn current(&self) -> Result<Host, Failure> {
        retry(async || self.client.host_get(self.host.id).await).await
    }

    async fn set_maintenance(&self, on: bool) -> Result<Host, Failure> {
        let request = MaintenanceSet { on };
        retry(async || {
            self.client
                .host_maintenance_set(&self.host.name, &request)
                .await
        })
        .await
    }

    fn record(&mut self, entry: Entry) {
        self.journal.write(entry);
        self.entry = Some(entry);
    }

    fn note(&self, text: &str) {
        note(&format!("{}: {text}", self.host.name));
    }
}

#[cfg(test)]
mod tests {
    use super::may_concern_one_key;

    #[test]
    fn only_a_host_of_0_4_is_judged_by_its_message() {
        assert!(may_concern_one_key("0.4.0", "Get was refused: not found"));
        assert!(!may_concern_one_key("0.4.0", "connection refused"));
        assert!(may_concern_one_key("0.5.0", "the server has no such key"));
    }
}
