//! Applies the decisions of [`Convergence`] to the vCPUs, and reports the progress of the rounds.

use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};

use super::convergence::{Convergence, Decision, Round};
use super::rounds::Observer;
use super::{Mailbox, MigrationError, Notice, Progress, locked};
use crate::event_loop::Wake;

pub struct Governor {
    pub convergence: Convergence,
    /// The highest throttle that was applied, including the final phase.
    pub max_percent: u8,
    progress: Arc<Mutex<Progress>>,
    notices: Sender<Notice>,
    wake: Wake,
}

impl Governor {
    pub fn new(
        convergence: Convergence,
        progress: &Arc<Mutex<Progress>>,
        mailbox: &Mailbox,
    ) -> Self {
        Self {
            convergence,
            max_percent: 0,
            progress: Arc::clone(progress),
            notices: mailbox.notices.clone(),
            wake: mailbox.wake.clone(),
        }
    }

    /// See [`Convergence::decide`].
    pub fn end_round(&mut self, round: Round) -> Result<Decision, MigrationError> {
        let decision = self.convergence.decide(round)?;
        locked(&self.progress).rounds += 1;
        self.apply_throttle();
        Ok(decision)
    }

    fn apply_throttle(&mut self) {
        let percent = self.convergence.throttle_percent();
        self.max_percent = self.max_percent.max(percent);
        let before = std::mem::replace(&mut locked(&self.progress).throttle_percent, percent);
        if before != percent && self.notices.send(Notice::Throttle(percent)).is_ok() {
            self.wake.ring();
        }
    }
}

impl Observer for Governor {
    fn advance(&mut self, bytes: u64) {
        let mut progress = locked(&self.progress);
        progress.bytes_left = progress.bytes_left.saturating_sub(bytes);
    }

    fn sample(&mut self, copied: u64, dirtied: u64) {
        self.convergence.sample(copied, dirtied);
        self.apply_throttle();
    }
}
