//! The machine leaves this process: into a file, or to another process.
//!
//! ```text
//!   save ─► memory is copied, the guest runs ─► `Response::Copied` ─► the event loop has it stand ─► the rest ─► answer
//! ```
//! What has left a port meanwhile by the guest's own doing is heard of before the rest is saved.

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use super::{
    HandoverRequest, HotplugThread, Request, Response, SaveRequest, Ticket, Trouble, Worker,
};
use crate::control::{Answer, Outcome};
use crate::crypt::Key;
use crate::save::precopy::Precopy;
use crate::save::{Parts, Plugged};

/// A machine whose memory is in the file, but for what has changed since.
pub(super) struct Copied {
    parts: Arc<Parts>,
    vcpus_there: usize,
    precopy: Precopy,
    ticket: Ticket,
}

/// Gets the hot-plugged devices, or the reason why they are about to change.
pub(super) type SettledWork = Box<dyn FnOnce(Result<Plugged, String>) + Send>;

impl HotplugThread {
    /// Runs `work` on the plug thread after all earlier orders, without waiting for it.
    pub(crate) fn with_settled_devices(
        &self,
        work: impl FnOnce(Result<Plugged, String>) + Send + 'static,
    ) {
        if let Err(std::sync::mpsc::SendError(Request::Settled(work))) =
            self.requests.send(Request::Settled(Box::new(work)))
        {
            work(Err("the hot-plug thread has exited".to_owned()));
        }
    }
}

impl Worker {
    pub(super) fn with_settled_devices(&self, work: SettledWork) {
        let settled = self.settled().map_err(|trouble| trouble.to_string());
        work(settled.map(|()| self.plugged()));
    }

    /// Copies the memory of a machine that is to be saved.
    pub(super) fn copy(&mut self, order: SaveRequest) {
        match self.precopy(&order.parts, order.vcpus_there, order.to, order.key) {
            Ok(precopy) => {
                self.copied = Some(Copied {
                    parts: order.parts,
                    vcpus_there: order.vcpus_there,
                    precopy,
                    ticket: order.ticket,
                });
                self.respond(Response::Copied);
            }
            Err(trouble) => self.answer(order.ticket, trouble.outcome()),
        }
    }

    fn precopy(
        &self,
        parts: &Parts,
        there: usize,
        to: File,
        key: Option<Key>,
    ) -> Result<Precopy, Trouble> {
        self.settled()?;
        let copied = parts.precopy(there, self.plugged(), to, key);
        copied.map_err(Trouble::Save)
    }

    /// Saves the rest of a machine that has stood since then; if it does not stand, it is not saved.
    pub(super) fn save(&mut self, stands_since: Option<Instant>) {
        let (Some(copied), Some(since)) = (self.copied.take(), stands_since) else {
            return;
        };
        let Copied { parts, precopy, .. } = copied;
        let way = || {
            if *precopy.plugged() != self.plugged() {
                return Err(Trouble::Changing);
            }
            let rounds = precopy.rounds();
            let saved = parts.save(copied.vcpus_there, precopy);
            saved.map_err(Trouble::Save)?;
            Ok(Answer::Saved {
                stood_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
                rounds,
                bytes: parts.written.get(),
            })
        };
        self.leave(&parts, copied.ticket, way);
    }

    pub(super) fn hand_over(&self, order: HandoverRequest) {
        let HandoverRequest {
            save,
            stands_since,
            revision,
        } = order;
        let way = || {
            if revision != self.inventory.revision() {
                return Err(Trouble::Changed);
            }
            self.settled()?;
            let (there, plugged, to) = (save.vcpus_there, self.plugged(), save.to.into());
            let given = save.parts.hand_over(there, plugged, stands_since, to);
            given.map_err(Trouble::Save)?;
            Ok(Answer::Done)
        };
        self.leave(&save.parts, save.ticket, way);
    }

    /// Neither a device nor memory is about to come or go.
    fn settled(&self) -> Result<(), Trouble> {
        self.check_no_move()?;
        match self.removals.is_empty() && self.memory_resize.is_none() {
            true => Ok(()),
            false => Err(Trouble::Changing),
        }
    }

    /// The machine, which stands, leaves in this way; if it cannot, all devices go on.
    fn leave(&self, parts: &Parts, ticket: Ticket, way: impl FnOnce() -> Result<Answer, Trouble>) {
        let outcome = match way() {
            Ok(answer) => Outcome::Result(answer),
            Err(trouble) => {
                parts.resume();
                trouble.outcome()
            }
        };
        self.answer(ticket, outcome);
    }
}
