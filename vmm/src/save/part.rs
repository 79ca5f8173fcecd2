//! What a part of the machine does to be saved.
//!
//! ```text
//!             save                     resume
//!   goes on ──────► stands, and said ─────────► goes on
//!                   all that it is                 ▲
//!   just built ───► stands, and took ──────────────┘
//!            restore over what was said   resume
//! ```
//! A part has a struct for its state, called like itself (`Rtc`, `RtcState`), and implements [`Persist`]. What holds it, the
//! PCI bus or a virtio transport, asks for it as a [`Part`]; one that has none to offer cannot be saved, nor can its machine.

use std::sync::{Arc, Mutex, PoisonError};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A part could not say what it is; it stands, and can go on.
#[derive(Debug, thiserror::Error)]
pub enum SavePartError {
    /// What it has promised its guest could not be made durable.
    #[error("could not flush pending writes")]
    Flush(#[source] std::io::Error),
    /// It is in the middle of something that has no place in its state.
    #[error("{0}")]
    Busy(&'static str),
    /// What it is in front of does not say what it is.
    #[error("could not get the device backend's state")]
    Outside(#[source] std::io::Error),
    /// Its state has no place in a document.
    #[error("could not encode the device state")]
    Encode(#[from] serde_json::Error),
}

/// A part cannot be what is said of it.
#[derive(Debug, thiserror::Error)]
pub enum RestorePartError {
    /// A newer program said it.
    #[error("the device state has version {version}; this VMM supports {known}")]
    Newer {
        /// Its version.
        version: u32,
        /// The newest known.
        known: u32,
    },
    /// It does not have the form of its state.
    #[error("could not parse the device state")]
    Form(#[from] serde_json::Error),
    /// What it is in front of does not become that.
    #[error("could not restore the device backend's state")]
    Outside(#[source] std::io::Error),
    /// It has the form and makes no sense.
    #[error("invalid device state: {0}")]
    Sense(&'static str),
}

/// A part whose state has a type of its own.
pub trait Persist {
    /// All that the guest can tell it by, and no more.
    type State: Serialize + DeserializeOwned;
    /// Goes up with every change of [`Self::State`] that a program of before does not understand. What is added and may be
    /// absent (`serde(default)`) needs no new one as long as its absence is right.
    const VERSION: u32 = 1;

    /// Starts to stop without waiting, so that all parts stop at the same time. [`Self::save`] or
    /// [`Self::resume`] follows.
    fn begin_save(&mut self) {}

    /// Stops, ends what is in flight, and says what it is. Called while no vCPU runs.
    ///
    /// # Errors
    /// It stands all the same, until [`Self::resume`].
    fn save(&mut self) -> Result<Self::State, SavePartError>;

    /// Becomes that. Called once at most, on a part that was just built and as long as no vCPU runs; it touches nothing
    /// outside of the machine.
    ///
    /// # Errors
    /// The machine is not run then.
    fn restore(&mut self, state: Self::State) -> Result<(), RestorePartError>;

    /// Goes on. What may have been on its way to the guest is told once more: one interrupt too many does no harm.
    fn resume(&mut self) {}
}

/// What a part said.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    version: u32,
    state: Value,
}

/// Any part: see [`Persist`].
pub trait Part {
    /// [`Persist::begin_save`].
    fn begin_save(&mut self) {}
    /// [`Persist::save`].
    ///
    /// # Errors
    /// As there.
    fn save(&mut self) -> Result<State, SavePartError>;
    /// [`Persist::restore`].
    ///
    /// # Errors
    /// As there.
    fn restore(&mut self, state: &State) -> Result<(), RestorePartError>;
    /// [`Persist::resume`].
    fn resume(&mut self);
}

impl<P: Persist> Part for P {
    fn begin_save(&mut self) {
        Persist::begin_save(self);
    }

    fn save(&mut self) -> Result<State, SavePartError> {
        let state = serde_json::to_value(Persist::save(self)?)?;
        let version = P::VERSION;
        Ok(State { version, state })
    }

    fn restore(&mut self, State { version, state }: &State) -> Result<(), RestorePartError> {
        if *version > P::VERSION {
            return Err(RestorePartError::Newer {
                version: *version,
                known: P::VERSION,
            });
        }
        Persist::restore(self, P::State::deserialize(state)?)
    }

    fn resume(&mut self) {
        Persist::resume(self);
    }
}

impl<P: Persist> Persist for Arc<Mutex<P>> {
    type State = P::State;
    const VERSION: u32 = P::VERSION;

    fn begin_save(&mut self) {
        Persist::begin_save(&mut *self.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn save(&mut self) -> Result<Self::State, SavePartError> {
        Persist::save(&mut *self.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn restore(&mut self, state: Self::State) -> Result<(), RestorePartError> {
        let mut part = self.lock().unwrap_or_else(PoisonError::into_inner);
        Persist::restore(&mut *part, state)
    }

    fn resume(&mut self) {
        Persist::resume(&mut *self.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
