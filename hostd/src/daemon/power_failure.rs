//! Acts on the UPS readings. The leader begins and ends a cluster shutdown, and a host that cannot
//! take part in one shuts down alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::ids::HostId;
use api::system::PowerAction;
use hostd_state::jobs::shutdown::ups::UpsChange;
use hostd_state::records::ups::UpsSettings;
use hostd_state::{Command, Meta};
use hostd_sys::background;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::cluster::Cluster;
use crate::host::SystemApi;
use crate::loops::Pacer;
use crate::monitoring::Monitor;
use crate::monitoring::ups::Supply;
use crate::vms::{Launcher, Phase, VmNotice};

/// A host shuts down alone after this time without quorum. It outlasts an election and a lease.
const ALONE_AFTER: Duration = Duration::from_secs(20);
const QUORUM_WITHIN: Duration = Duration::from_secs(5);
/// The least time for a cluster shutdown, in addition to the guests' timeout.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);
/// The runtime at which a cluster shutdown is overdue.
const LAST_SECONDS: u32 = 30;
/// How often the power button is pressed, because a guest that is booting misses it.
const PRESS_EVERY: Duration = Duration::from_secs(5);
const KILLED_WITHIN: Duration = Duration::from_secs(10);

pub(super) struct PowerFailure {
    pub(super) cluster: Cluster,
    pub(super) host: HostId,
    pub(super) boot_id: String,
    pub(super) monitor: Arc<Monitor>,
    pub(super) system: Arc<dyn SystemApi>,
    pub(super) is_alone: AtomicBool,
}

impl PowerFailure {
    /// Returns after requesting this host's power-off.
    pub(super) async fn run(self: Arc<Self>, mut pacer: Pacer) {
        // When the cluster shutdown is overdue, and since when the host has had no quorum.
        let (mut due, mut isolated): (Option<Instant>, Option<Instant>) = (None, None);
        loop {
            pacer.next().await;
            let supply = self.monitor.supply();
            // Until the boot is registered, the state may show the last power failure.
            let (is_registered, is_recorded) = self.cluster.read(|state| {
                let is_registered = state.knows_boot(self.host, &self.boot_id);
                (is_registered, is_registered && state.is_power_failing())
            });
            if is_registered && self.cluster.leader() == Some(self.host) {
                self.report(supply, is_recorded).await;
            }
            // The runtime rises as guests stop, so only mains power ends a failure.
            let is_failing = match supply {
                Supply::Mains => false,
                Supply::Uncertain => is_recorded || isolated.is_some(),
                Supply::Failing { .. } => true,
            };
            if !is_failing {
                (due, isolated) = (None, None);
                continue;
            }
            let now = Instant::now();
            let answer = timeout(QUORUM_WITHIN, self.cluster.linearizable()).await;
            isolated = (!matches!(answer, Ok(Ok(())))).then_some(isolated.unwrap_or(now));
            let is_overdue =
                now >= *due.get_or_insert(now + self.time_limit(supply)) && is_recorded;
            let is_isolated = isolated.is_some_and(|since| now - since >= ALONE_AFTER);
            if (is_isolated || is_overdue) && self.monitor.supply() != Supply::Mains {
                warn!(
                    is_isolated,
                    "power is failing; shutting down this host alone"
                );
                break;
            }
        }
        self.is_alone.store(true, Ordering::SeqCst);
        if let Err(error) = self.system.power(PowerAction::PowerOff).await {
            warn!(error = %error.message, "could not power off the host");
        }
    }

    async fn report(&self, supply: Supply, is_recorded: bool) {
        let change = match supply {
            _ if self.cluster.read(|state| state.is_powering_off()) => return,
            Supply::Failing { runtime_seconds } if !is_recorded => {
                UpsChange::PowerFailed { runtime_seconds }
            }
            Supply::Mains if is_recorded => UpsChange::PowerReturned,
            _ => return,
        };
        info!(?change, "reporting a change of the power supply");
        let meta = Meta::host(self.cluster.now());
        let proposal = self.cluster.propose(meta, Command::Ups { change });
        if let Ok(Err(error)) = timeout(QUORUM_WITHIN, proposal).await {
            background::failed(&error);
            warn!(%error, "could not report the power supply; retrying");
        }
    }

    fn settings(&self) -> UpsSettings {
        self.cluster.read(|state| state.ups().clone())
    }

    fn guest_timeout(&self) -> Duration {
        Duration::from_secs(self.settings().policy.guest_timeout_seconds.into())
    }

    /// After this time, a host no longer waits for a cluster shutdown that is stuck.
    fn time_limit(&self, supply: Supply) -> Duration {
        let runtime_seconds = match supply {
            Supply::Failing { runtime_seconds } => runtime_seconds,
            Supply::Mains | Supply::Uncertain => self.settings().policy.runtime_seconds,
        };
        let left = Duration::from_secs(runtime_seconds.saturating_sub(LAST_SECONDS).into());
        left.max(self.guest_timeout() + OVERDUE_AFTER)
    }

    pub(super) fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::SeqCst)
    }

    /// A host that powered off on mains power would stay off, so it reboots instead.
    pub(super) fn last_action(&self) -> PowerAction {
        match self.monitor.supply() {
            Supply::Mains => PowerAction::Reboot,
            Supply::Uncertain | Supply::Failing { .. } => PowerAction::PowerOff,
        }
    }

    /// Shuts down the guests that can run, and kills the others. No lease is extended for that: a
    /// VM without one may already run elsewhere.
    pub(super) async fn stop_guests(&self, launcher: &impl Launcher) {
        let deadline = Instant::now() + self.guest_timeout();
        while Instant::now() < deadline + KILLED_WITHIN {
            let mut living = launcher.list();
            living.retain(|it| !matches!(it.phase, Phase::Ended(_)));
            if living.is_empty() {
                return;
            }
            let has_lease = vmm::lease::now_ms() < *self.cluster.vm_lease().borrow();
            for it in living.into_iter().filter(|it| !it.killed) {
                let is_leased = (self.cluster).read(|state| state.vm(it.vm).map(|vm| vm.leased));
                let is_paused = it.phase == Phase::Paused || is_leased == Some(true) && !has_lease;
                if is_paused || Instant::now() >= deadline {
                    warn!(vm = %it.vm, is_paused, "powering off a VM that cannot shut down");
                    launcher.kill(it.vm);
                } else if it.button.is_none_or(|ago| ago >= PRESS_EVERY) {
                    launcher.notify(it.vm, VmNotice::PowerButton);
                }
            }
            sleep(Duration::from_millis(250)).await;
        }
    }
}
