//! Keeps the last leased address while no DHCP server answers.
//!
//! The server may be a VM of this cluster, which starts only after the hosts have reached each
//! other. RFC 2131 §3.7 allows the reuse until the lease expires. The host continues beyond that,
//! because a long outage would otherwise need every host's console. In exchange it keeps asking, and
//! releases the address as soon as a server rejects it or another machine answers ARP for it.

use tracing::warn;

use super::Task;
use crate::address::dhcp::{self, AskError, Lease};
use crate::address::kernel::{KernelError, Link};
use crate::address::{Phase, Wanted, announce};

impl Task {
    /// Asks a server to confirm or replace `last`. Returns `last` itself if no server answers, and
    /// the cause if the address can no longer be used.
    pub(super) async fn confirm(
        &mut self,
        wanted: &Wanted,
        on: &Link,
        mut last: Lease,
    ) -> Result<Result<Lease, String>, KernelError> {
        let (hostname, net) = (wanted.hostname.as_deref(), last.net);
        let mut answer = dhcp::reboot(&on.name, &on.mac, hostname, net.address).await;
        let rejected = matches!(answer, Err(AskError::Refused));
        if rejected {
            // During a trial, the interface may be on the wrong network.
            if wanted.trial.is_none() {
                self.stored.forget();
            }
            self.release(on, &last).await?;
        }
        // A server without a record of this host stays silent (RFC 2131 §4.3.2).
        if answer.is_err() {
            answer = dhcp::ask_once(&on.name, &on.mac, hostname, net.address).await;
        }
        match answer {
            Ok(lease) if self.declined(on, &lease).await => {
                return Ok(Err(format!("declined the address {}", lease.net)));
            }
            Ok(lease) => return Ok(Ok(lease)),
            Err(_) if rejected => {
                return Ok(Err(format!("the DHCP server rejected the address {net}")));
            }
            Err(AskError::Silence) => {}
            Err(error) => warn!(error = hostd_sys::report::chain(&error), "DHCP failed"),
        }
        match announce::probe(on.index, &on.mac, net.address).await {
            Ok(true) => {
                self.release(on, &last).await?;
                return Ok(Err(format!(
                    "no DHCP server answers, and another machine uses the last address {net}"
                )));
            }
            Ok(false) => {}
            Err(error) => warn!(%error, "could not probe for an address conflict"),
        }
        last.put_off();
        Ok(Ok(last))
    }

    /// Removes a leased address.
    pub(super) async fn release(&mut self, on: &Link, lease: &Lease) -> Result<(), KernelError> {
        self.lease = None;
        self.kernel
            .remove(&on.name, lease.net, lease.gateway)
            .await?;
        self.applied = None;
        self.progress.send_modify(|it| it.unconfirmed = false);
        self.report.send_modify(|state| {
            state.phase = Phase::Asking;
            state.address = None;
            state.gateway = None;
        });
        Ok(())
    }
}
