//! Interrupt routes, doorbells and taps, set up on the destination before the pause.
//!
//! The kernel waits for a grace period on most changes to them. These values are only a forecast:
//! restoring the devices corrects whatever the guest has changed since.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use super::error::host;
use super::{Migratable, MigrationError};
use crate::net::{Offloads, Settings};

/// Keeps the forecast within the size of the first frame.
const ROUTES_MAX: usize = 512;

#[derive(Default, Serialize, Deserialize)]
pub struct Wiring {
    /// The MSI address halves and data, by GSI.
    routes: BTreeMap<u32, [u32; 3]>,
    /// The address of the first BAR, by slot.
    bars: BTreeMap<u8, u64>,
    /// The tap of each NIC, ordered by ID.
    #[serde(default)]
    taps: Vec<TapSettings>,
}

#[derive(Serialize, Deserialize)]
struct TapSettings {
    offloads: Option<Offloads>,
    /// How many queues are attached, if the NIC attaches and detaches them.
    attached: Option<usize>,
}

impl Wiring {
    pub fn of(machine: &Migratable) -> Self {
        let mut bars = BTreeMap::new();
        machine.parts.root.each(|slot, function| {
            bars.extend(function.bars().first().map(|bar| (slot, bar.address)));
        });
        let routes = machine
            .interrupts
            .routes()
            .into_iter()
            .take(ROUTES_MAX)
            .collect();
        let taps = machine.nics.all().into_iter().map(|queues| {
            let settings = || queues.iter().map(|queue| queue.settings());
            let attached = settings().map(|it| it.attached.map(usize::from));
            TapSettings {
                offloads: settings().find_map(|it| it.offloads),
                attached: attached.sum(),
            }
        });
        let taps = taps.collect();
        Self { routes, bars, taps }
    }

    pub fn prepare(&self, machine: &Migratable) -> Result<(), MigrationError> {
        machine.parts.root.each(|slot, function| {
            // No physical address is higher, and offsets within the BAR cannot overflow.
            if let Some(address @ ..0x10_0000_0000_0000) = self.bars.get(&slot).copied() {
                function.prepare_bar(address);
            }
        });
        for (tap, queues) in self.taps.iter().zip(machine.nics.all()) {
            for (index, queue) in queues.iter().enumerate() {
                let expected = Settings {
                    offloads: tap.offloads.filter(|_| index == 0),
                    attached: tap.attached.map(|count| index < count.max(1)),
                };
                queue.prepare(expected).map_err(host("set up a tap"))?;
            }
        }
        let prepared = machine.interrupts.prepare_routes(&self.routes);
        prepared
            .map_err(io::Error::other)
            .map_err(host("route the guest's interrupts"))
    }
}
