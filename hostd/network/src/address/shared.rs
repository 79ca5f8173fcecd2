//! An address that some host of the cluster always has: the one that leads.
//!
//! It is lent to the interface for seconds at a time. If this daemon is killed or stands, the kernel takes the address away, and another host can
//! have it. A host that loses the majority gives it back by itself.

use std::net::Ipv4Addr;
use std::time::Duration;

use hostd_sys::background;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::kernel::{Kernel, KernelError, Link};
use super::{Ipv4Net, Management, announce};

/// Between two looks at who is to have it.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// For so long the kernel lets us have it; whole seconds.
const LENT: Duration = Duration::from_secs(3);
/// How often the others are told of it: some may miss one.
const TOLD: u32 = 4;

/// What we have, and since when.
struct Had {
    address: Ipv4Addr,
    link: Link,
    /// So often the others were told.
    told: u32,
    /// It is ours for [`LENT`] after this.
    lent: Instant,
}

/// Has the address that `wanted` gives on the management interface, beside the host's own. Never ends.
///
/// # Errors
/// There is no netlink socket.
pub async fn keep(
    management: Management,
    wanted: impl Fn() -> Option<Ipv4Addr>,
) -> Result<(), KernelError> {
    let kernel = Kernel::open()?;
    let mut had: Option<Had> = None;
    let mut look = interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        let state = management.state();
        // Without its own address nobody would reach this host there.
        let on = state.interface.filter(|_| state.address.is_some());
        let now = wanted().zip(on);
        if let Err(error) = step(&kernel, &mut had, now).await {
            // The NIC may have gone, and another one come: begin with what is there.
            had = None;
            tracing::warn!(error = %hostd_sys::report::chain(&error), "could not configure the cluster address");
            background::failed(&error);
        }
        background::end_pass(LOOK_EVERY);
    }
}

async fn step(
    kernel: &Kernel,
    had: &mut Option<Had>,
    now: Option<(Ipv4Addr, String)>,
) -> Result<(), KernelError> {
    let is_over = |had: &mut Had| {
        let now = now.as_ref();
        now.is_none_or(|(address, on)| had.address != *address || had.link.name != *on)
    };
    if let Some(old) = had.take_if(is_over) {
        tracing::info!(address = %old.address, "releasing the cluster address");
        kernel.remove_address(&old.link, alone(old.address)).await?;
    }
    let Some((address, on)) = now else {
        return Ok(());
    };
    let had = match had {
        Some(had) => had,
        None => {
            let mut links = kernel.links().await?.into_iter();
            let Some(link) = links.find(|link| link.name == on) else {
                return Ok(());
            };
            tracing::info!(%address, interface = on, "acquired the cluster address");
            had.insert(Had {
                address,
                link,
                told: 0,
                lent: Instant::now(),
            })
        }
    };
    if had.lent.elapsed() >= LENT {
        // We stood for a while, and somebody else may have had it.
        had.told = 0;
    }
    had.lent = Instant::now();
    kernel.lend(&had.link, alone(address), LENT).await?;
    if had.told < TOLD {
        had.told += 1;
        announce::announce(had.link.index, &had.link.mac, address)
            .map_err(|error| KernelError::Announce(address, error))?;
    }
    Ok(())
}

/// It brings no route along: the host has one already.
fn alone(address: Ipv4Addr) -> Ipv4Net {
    Ipv4Net {
        address,
        prefix: 32,
    }
}
