//! Records a crash that the guest reports and then handles itself.
//!
//! After a blue screen, Windows writes its own dump and restarts. Linux does the same with a crash
//! kernel. The guest must keep running for that, so the VM's panic policy applies only to the reset
//! or power-off that follows.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::event_loop::Wake;
use crate::exit::ExitSignal;
use crate::save::part::{Persist, RestorePartError, SavePartError};

/// What a guest has reported about its crash. All values are the guest's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct GuestCrash {
    /// The first Hyper-V crash register, in which Windows reports its bug check code. A report
    /// through pvpanic has none.
    pub stop_code: Option<u64>,
    /// The parameters of the stop code, or zeros.
    pub parameters: [u64; 4],
}

/// The crash of one VM. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct CrashRecord {
    crash: Arc<Mutex<Option<GuestCrash>>>,
    /// Present if a panic must end the VM.
    exit: Option<ExitSignal>,
    wake: Wake,
}

impl fmt::Display for GuestCrash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d] = self.parameters;
        match self.stop_code {
            Some(code) => write!(f, "stop code {code:#010X} ({a:#x}, {b:#x}, {c:#x}, {d:#x})"),
            None => f.write_str("no stop code"),
        }
    }
}

impl CrashRecord {
    pub(crate) fn new(exit: Option<ExitSignal>) -> io::Result<Self> {
        Ok(Self {
            crash: Arc::default(),
            exit,
            wake: Wake::new()?,
        })
    }

    /// Keeps the first report, or the first with a stop code. A guest can thus cause two events.
    pub(crate) fn report(&self, crash: GuestCrash) {
        let mut known = self.crash.lock().unwrap_or_else(PoisonError::into_inner);
        if known.is_some_and(|known| known.stop_code.is_some() || crash.stop_code.is_none()) {
            return;
        }
        *known = Some(crash);
        if let Some(exit) = &self.exit {
            exit.treat_shutdown_as_panic();
        }
        self.wake.ring();
    }

    pub(crate) fn get(&self) -> Option<GuestCrash> {
        *self.crash.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Signalled when [`Self::get`] changes.
    pub(crate) fn wake(&self) -> &Wake {
        &self.wake
    }
}

impl Persist for CrashRecord {
    type State = Option<GuestCrash>;

    fn save(&mut self) -> Result<Self::State, SavePartError> {
        Ok(self.get())
    }

    fn restore(&mut self, state: Self::State) -> Result<(), RestorePartError> {
        if let Some(crash) = state {
            self.report(crash);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_stop_code_replaces_an_earlier_report() {
        let record = CrashRecord::new(None).unwrap();
        let changes = [None, None, Some(0x7b), Some(0xd1), None].map(|stop_code| {
            let parameters = [1, 0xc000_0034, 0, 0];
            record.report(GuestCrash {
                stop_code,
                parameters,
            });
            record.wake().clear()
        });
        assert_eq!(changes, [true, false, true, false, false]);
        let text = record.get().unwrap().to_string();
        assert_eq!(text, "stop code 0x0000007B (0x1, 0xc0000034, 0x0, 0x0)");
    }
}
