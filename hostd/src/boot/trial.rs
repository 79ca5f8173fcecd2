//! Keeps a new version only if the host is as healthy as it was before the update.

use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use api::system::PowerAction;
use hostd_state::State;
use hostd_sys::tasks::spawn_blocking;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::record::{Image, Record};
use super::vm_upgrades::VmUpgrades;
use super::{Boot, BootApi, STATE, lock};
use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::host::{Roots, cpu, inventory, programs, text, time, update};
use crate::network::address::Management;
use crate::report::chain;
use crate::vms::VmProcesses;

/// The uptime at which a trial fails. Init gives up on a hung daemon after ten minutes.
const DEADLINE: Duration = Duration::from_secs(300);
pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);
const QUORUM_WITHIN: Duration = Duration::from_secs(10);

/// The functions that an update must not break.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Health {
    /// The host has a management address and a NIC with a link.
    pub(super) network: bool,
    /// The number of NICs with a driver when the daemon started, or since.
    pub(super) nics: usize,
    pub(super) kvm: bool,
    pub(super) quorum: bool,
}

impl Health {
    pub(super) fn regressions(&self, before: &Self) -> Vec<String> {
        let checks = [
            (
                before.network && !self.network,
                "the management network is down",
            ),
            (self.nics < before.nics, "a network interface is missing"),
            (before.kvm && !self.kvm, "KVM is unavailable"),
            (before.quorum && !self.quorum, "the cluster is unreachable"),
        ];
        checks
            .into_iter()
            .filter(|(failed, _)| *failed)
            .map(|(_, text)| text.to_owned())
            .collect()
    }
}

/// Why this version must not stay in a cluster whose level is below the floor. It could take over
/// no running VM there, and the older version that began the update cannot know that.
///
/// After a reboot, the VMs of `host` do not run. Neither do those of hosts that have `version`.
pub(super) fn too_old(state: &State, host: HostId, version: &str, is_live: bool) -> Option<String> {
    let runs_guests = |id: HostId| match id == host {
        true => is_live,
        false => state.host(id).is_some_and(|it| it.version != version),
    };
    if !state.is_below_floor() {
        return None;
    }
    let vm = state.vms().find(|vm| vm.is_up() && runs_guests(vm.host))?;
    Some(format!(
        "VM `{}` is running, and a cluster older than 0.6.0 cannot take this update with running \
         VMs; update all hosts to 0.6.0 first, or shut down all VMs and update each host",
        state.qualified_name(vm)
    ))
}

/// The sources of the host's health.
#[derive(Clone)]
pub(crate) struct Probes {
    pub(crate) cluster: Cluster,
    pub(crate) management: Management,
}

impl std::fmt::Debug for Probes {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Probes")
    }
}

impl Boot {
    /// Samples the host's health for a trial, or as the baseline of the next one.
    pub(crate) async fn probe(&self) {
        let Some(probes) = self.probes.get() else {
            return;
        };
        let quorum = tokio::time::timeout(QUORUM_WITHIN, probes.cluster.linearizable()).await;
        let roots = self.roots.clone();
        let kvm = spawn_blocking(move || cpu::report(&roots)).await;
        let nics = inventory::nics(&self.roots);
        let health = &mut lock(&self.observed).health;
        *health = Health {
            network: probes.management.state().address.is_some()
                && nics.iter().any(|nic| nic.carrier),
            // PCI passthrough takes NICs from the host when VMs start.
            nics: health.nics.max(nics.len()),
            kvm: matches!(kvm, Ok(Ok(_))),
            quorum: matches!(quorum, Ok(Ok(()))),
        };
    }

    /// Starts the trial, if any. Call this before the host reports its inventory to the cluster.
    pub(crate) fn supervise(
        self: Arc<Self>,
        host: HostId,
        probes: Probes,
        system: Arc<dyn SystemApi>,
        vms: Arc<dyn VmProcesses>,
    ) -> impl Future<Output = ()> {
        let cluster = self.probes.get_or_init(|| probes).cluster.clone();
        let had_kvm = cluster.read(|state| {
            let before = state.host(host).filter(|host| host.version != self.version);
            before.is_none_or(|host| host.inventory.kvm)
        });
        lock(&self.observed).health.nics = inventory::nics(&self.roots).len();
        let is_live_trial = programs::is_on_trial();
        let is_boot_trial = !is_live_trial && update::is_on_trial(&self.roots);
        async move {
            self.change(
                "reject the failed live update",
                Self::reject_failed_live_update,
            )
            .await;
            self.change("seal the state partition's key", Self::seal)
                .await;
            let scanned = self.change("read the boot slots", Self::scan).await;
            let slots = lock(&self.observed).slots.clone();
            if is_live_trial && !self.live_trial(&cluster, host).await {
                return;
            }
            if is_boot_trial && (slots.previous.is_some() || !scanned) {
                let failing = self
                    .wait_until_healthy(&cluster, host, &self.baseline(had_kvm))
                    .await;
                if !failing.is_empty() {
                    let (boot, level) = (self.clone(), cluster.read(State::level));
                    match spawn_blocking(move || boot.roll_back(level, &failing.join(", "))).await {
                        Ok(Ok(_)) => {}
                        Ok(Err(error)) if error.code == api::ErrorCode::WrongPhase => {
                            warn!(error = error.message, "keeping an unhealthy version");
                        }
                        // Init reboots the host until the boot loader gives up on this version.
                        failure => return warn!(?failure, "could not roll back"),
                    }
                }
            }
            if lock(&self.observed).slots.is_rejected() {
                // Only the boot loader honours a rejection; a network boot would loop.
                if update::is_on_trial(&self.roots)
                    && let Err(error) = system.power(PowerAction::Reboot).await
                {
                    warn!(
                        error = error.message,
                        "could not reboot into the previous version"
                    );
                }
            } else if self.change("mark this version as good", Self::accept).await {
                cluster.stay();
            }
            let upgrades = VmUpgrades::read().run(&cluster, host, &*vms);
            let resume_failover = async {
                if is_live_trial {
                    cluster
                        .end_inherited_suspensions(|| vms.has_adopted_leases())
                        .await;
                }
            };
            tokio::join!(upgrades, resume_failover, self.end_fallback(&cluster));
        }
    }

    fn accept(&self) -> Result<(), update::BlessError> {
        let was_on_trial = update::is_on_trial(&self.roots);
        let blessed = update::bless(&self.roots, &self.install)?;
        info!(?blessed, "this version is marked as good");
        lock(&self.observed).failing_checks.clear();
        let mut record = Record::read(STATE.as_ref());
        if was_on_trial && record.last_rollback.take().is_some() {
            save(&record);
        }
        Ok(())
    }

    /// The recorded health. A version that recorded none received the update over the network
    /// with quorum, and had reported its KVM support to the cluster.
    fn baseline(&self, had_kvm: bool) -> Health {
        let mut record = Record::read(STATE.as_ref());
        if record
            .next
            .as_ref()
            .is_none_or(|next| next.version != self.version)
        {
            record.next = Some(Image {
                version: self.version.clone(),
                measurement: None,
            });
            record.baseline = Health {
                network: true,
                nics: 0,
                kvm: had_kvm,
                quorum: true,
            };
            save(&record);
        }
        record.baseline
    }

    /// Returns the checks that still fail at the deadline, or one that waiting cannot fix.
    async fn wait_until_healthy(
        &self,
        cluster: &Cluster,
        host: HostId,
        baseline: &Health,
    ) -> Vec<String> {
        loop {
            self.probe().await;
            let health = lock(&self.observed).health;
            let mut failing = health.regressions(baseline);
            let too_old = cluster.read(|state| too_old(state, host, &self.version, false));
            // Only with quorum is the state known to be current.
            let is_final = too_old.is_some() && health.quorum;
            failing.extend(too_old);
            lock(&self.observed).failing_checks.clone_from(&failing);
            if failing.is_empty() || is_final || is_overdue(&self.roots) {
                return failing;
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Runs a blocking change, logs a failure and returns whether the change succeeded.
    pub(super) async fn change<E: std::error::Error + 'static>(
        self: &Arc<Self>,
        action: &str,
        change: fn(&Self) -> Result<(), E>,
    ) -> bool {
        let boot = self.clone();
        let done = spawn_blocking(move || {
            let _changing = lock(&boot.changing);
            change(&boot).map_err(|error| chain(&error))
        });
        let done = done.await.unwrap_or_else(|panic| Err(panic.to_string()));
        done.inspect_err(|error| warn!(error, "could not {action}"))
            .is_ok()
    }
}

fn save(record: &Record) {
    if let Err(error) = record.write(STATE.as_ref()) {
        warn!(%error, "could not save the update record");
    }
}

/// Whether a version on trial has run out of time.
pub(super) fn is_overdue(roots: &Roots) -> bool {
    let deadline = crate::host::cmdline::trial_deadline(&text(roots.proc.join("cmdline")));
    time::uptime_seconds(roots) >= deadline.unwrap_or(DEADLINE).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three hosts of 0.5.0, with running VMs.
    fn released_state() -> State {
        let archive = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../compat/e9225f4b/host.tar.gz"
        );
        let dir = tempfile::tempdir().unwrap();
        let archive = flate2::read::GzDecoder::new(std::fs::File::open(archive).unwrap());
        tar::Archive::new(archive).unpack(&dir).unwrap();
        let json = std::fs::read(dir.path().join("expected/backup.json")).unwrap();
        serde_json::from_slice(&json).unwrap()
    }

    #[test]
    fn a_running_vm_fails_the_trial_only_below_the_floor() {
        let mut state = released_state();
        let host = state.vms().find(|vm| vm.is_up()).unwrap().host;
        let other = state.hosts().find(|it| it.id != host).unwrap().id;
        let cause = too_old(&state, other, "0.7.0", false).unwrap();
        assert!(cause.contains("update all hosts to 0.6.0 first"), "{cause}");

        // As if the other hosts were updated: only a live update leaves guests running.
        assert_eq!(too_old(&state, host, "0.5.0", false), None);
        assert!(too_old(&state, host, "0.5.0", true).is_some());

        let raise = hostd_state::Command::LevelRaise {
            level: hostd_state::records::feature::FLOOR,
        };
        (state.apply(state.revision() + 1, &Default::default(), &raise)).unwrap();
        assert_eq!(too_old(&state, other, "0.7.0", true), None);
    }

    #[test]
    fn only_functions_that_worked_before_are_required() {
        let good = Health {
            network: true,
            nics: 2,
            kvm: true,
            quorum: true,
        };
        for (degraded, cause) in [
            (
                Health {
                    network: false,
                    ..good
                },
                "the management network is down",
            ),
            (Health { nics: 1, ..good }, "a network interface is missing"),
            (Health { kvm: false, ..good }, "KVM is unavailable"),
            (
                Health {
                    quorum: false,
                    ..good
                },
                "the cluster is unreachable",
            ),
        ] {
            assert_eq!(degraded.regressions(&good), [cause]);
            assert!(degraded.regressions(&degraded).is_empty());
            assert!(good.regressions(&degraded).is_empty());
        }
    }
}
