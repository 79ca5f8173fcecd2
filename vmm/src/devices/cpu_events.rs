//! How a guest learns by ACPI that vCPUs have come or are to go (ACPI 6.5 §5.6.6, §6.3.3, §8.4). The bit of a vCPU is its number.
//!
//! ```text
//! +0  128 bits: vCPUs that are there
//! +16 128 bits: vCPUs that came        read: cleared
//! +32 128 bits: vCPUs that are to go   written: the guest has let go of these
//! ```
//! The guest's method for [`EVENT`] reads the last two and notifies the processors' devices, whose `_STA` reads the first and whose `_EJ0` writes the
//! last (`arch/x86_64/acpi_cpus.rs`). One that the guest lets go of unasked, or too late, comes again at once.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::bus::SharedDevice;
use crate::event_loop::Wake;
use crate::save::part::{Persist, RestorePartError, SavePartError};

/// The general purpose event by which the guest is interrupted.
pub const EVENT: u8 = 2;
/// Ports of the registers.
pub const PORTS: u16 = 48;

const CAME: usize = 16;
const GOING: usize = 32;
const _: () = assert!(crate::config::VCPUS_MAX as usize <= 8 * CAME);

/// The registers.
pub struct CpuEvents {
    registers: Mutex<[u8; PORTS as usize]>,
    interrupt: Box<dyn Fn() + Send + Sync>,
    wake: Wake,
}

impl CpuEvents {
    /// The first `vcpus` are there; with a way to raise [`EVENT`].
    pub fn new(vcpus: u8, interrupt: Box<dyn Fn() + Send + Sync>, wake: Wake) -> Self {
        let mut registers = [0; PORTS as usize];
        registers[..CAME].copy_from_slice(&first(vcpus).to_le_bytes());
        Self {
            registers: Mutex::new(registers),
            interrupt,
            wake,
        }
    }

    /// The first `vcpus` are there from now on, and the others are to go.
    pub fn want(&self, vcpus: u8) {
        let mut registers = self.registers();
        for (at, wanted) in first(vcpus).to_le_bytes().into_iter().enumerate() {
            let there = registers[at];
            registers[CAME + at] |= wanted & !there;
            registers[GOING + at] = there & !wanted;
            registers[at] |= wanted;
        }
        drop(registers);
        (self.interrupt)();
    }

    /// Whether the guest has let go of all that are to go.
    pub fn have_gone(&self) -> bool {
        self.registers()[GOING..].iter().all(|going| *going == 0)
    }

    /// Rings when it lets go of one.
    pub fn wake(&self) -> &Wake {
        &self.wake
    }

    fn registers(&self) -> MutexGuard<'_, [u8; PORTS as usize]> {
        self.registers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn first(vcpus: u8) -> u128 {
    match vcpus {
        0 => 0,
        some => u128::MAX >> 128_u32.saturating_sub(u32::from(some)),
    }
}

/// What is saved of [`CpuEvents`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuEventsState {
    /// No machine is saved while some are to go.
    registers: [u8; GOING],
}

impl Persist for Arc<CpuEvents> {
    type State = CpuEventsState;

    fn save(&mut self) -> Result<CpuEventsState, SavePartError> {
        let all = self.registers();
        let registers = std::array::from_fn(|at| all[at]);
        Ok(CpuEventsState { registers })
    }

    fn restore(&mut self, state: CpuEventsState) -> Result<(), RestorePartError> {
        self.registers()[..GOING].copy_from_slice(&state.registers);
        Ok(())
    }
}

impl SharedDevice for CpuEvents {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let mut registers = self.registers();
        for (at, byte) in (offset..).zip(data) {
            let at = usize::try_from(at).unwrap_or(usize::MAX);
            *byte = match registers.get_mut(at) {
                Some(cell) if (CAME..GOING).contains(&at) => std::mem::take(cell),
                Some(cell) => *cell,
                None => 0,
            };
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let (mut registers, mut back) = (self.registers(), false);
        let Some(first) = (offset as usize).checked_sub(GOING) else {
            return;
        };
        for (at, let_go) in (first..CAME).zip(data) {
            let gone = let_go & registers[GOING + at];
            registers[GOING + at] &= !gone;
            registers[at] &= !gone;
            let stay = let_go & registers[at];
            registers[CAME + at] |= stay;
            back |= stay != 0;
        }
        drop(registers);
        self.wake.ring();
        if back {
            (self.interrupt)();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    fn read(events: &CpuEvents, offset: u64) -> u128 {
        let mut bytes = [0; 16];
        for (at, part) in (offset..).step_by(4).zip(bytes.chunks_mut(4)) {
            events.read(at, part);
        }
        u128::from_le_bytes(bytes)
    }

    #[test]
    fn who_came_is_told_once_and_stays() {
        let rung = Arc::new(AtomicU32::new(0));
        let bell = Arc::clone(&rung);
        let ring = move || {
            bell.fetch_add(1, Ordering::SeqCst);
        };
        let events = CpuEvents::new(2, Box::new(ring), Wake::new().unwrap());
        assert_eq!((read(&events, 0), read(&events, 16)), (3, 0));
        events.want(5);
        events.want(6);
        assert_eq!(rung.load(Ordering::SeqCst), 2);
        assert_eq!((read(&events, 0), read(&events, 16)), (0x3f, 0x3c));
        assert_eq!((read(&events, 0), read(&events, 16)), (0x3f, 0));
        // Fewer is only a wish; the guest changes nothing here.
        events.want(1);
        events.write(0, &[0xff; 32]);
        assert_eq!((read(&events, 0), read(&events, 16)), (0x3f, 0));
        events.want(128);
        assert_eq!(read(&events, 0), u128::MAX);
        events.read(31, &mut [0; 8]);
    }

    #[test]
    fn only_those_go_that_are_to_and_only_when_the_guest_lets_go() {
        let events = CpuEvents::new(4, Box::new(|| {}), Wake::new().unwrap());
        events.want(2);
        assert_eq!(read(&events, 32), 0b1100);
        events.write(32, &[0b0110]);
        assert_eq!(
            [0, 16, 32].map(|at| read(&events, at)),
            [0b1011, 0b0010, 0b1000]
        );
        assert!(events.wake().clear() && !events.have_gone());
        // It is given up: what has gone comes back.
        events.want(4);
        assert_eq!([0, 16, 32].map(|at| read(&events, at)), [0b1111, 0b0100, 0]);
        events.want(1);
        events.write(32, &[0xff; 20]);
        assert!(events.have_gone() && read(&events, 0) == 1);
    }
}
