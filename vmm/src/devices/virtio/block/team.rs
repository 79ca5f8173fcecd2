//! What the I/O threads of one disk agree on: whose turn it is under the rate limit, and when a
//! SCSI abort or reset may be answered.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vmm_sys_util::eventfd::EventFd;

/// The threads of a disk. The first one serves the control queues and resizes the disk.
pub(super) struct Team {
    /// Each makes its thread take a turn.
    events: Vec<EventFd>,
    /// The threads that wait for the rate limit. Without an order, small requests on one thread
    /// would starve a large one on another.
    line: Mutex<VecDeque<usize>>,
    /// Increases whenever a control request arrives.
    round: AtomicU64,
    /// By thread: the last round in which it was left without requests.
    idle_in: Vec<AtomicU64>,
    /// Whether any queue was in use before this activation.
    pub(super) is_resumed: AtomicBool,
}

/// One thread's view of its team.
pub(super) struct Member {
    pub(super) team: Arc<Team>,
    pub(super) index: usize,
    is_in_line: bool,
    /// The available index of the control queue when the round began.
    control_index: Option<u16>,
}

impl Team {
    pub(super) fn new(events: Vec<EventFd>) -> Arc<Self> {
        Arc::new(Self {
            idle_in: events.iter().map(|_| AtomicU64::new(0)).collect(),
            events,
            line: Mutex::default(),
            round: AtomicU64::new(0),
            is_resumed: AtomicBool::new(false),
        })
    }

    fn line(&self) -> MutexGuard<'_, VecDeque<usize>> {
        self.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self, index: usize) {
        // Fails only if the counter overflows, and then the event is readable anyway.
        let _ = self.events[index].write(1);
    }
}

impl Member {
    pub(super) fn new(team: Arc<Team>, index: usize) -> Self {
        Self {
            team,
            index,
            is_in_line: false,
            control_index: None,
        }
    }

    /// Joins the line for the rate limit. Unless this thread is first, it is woken when it is.
    pub(super) fn is_first_in_line(&mut self) -> bool {
        let mut line = self.team.line();
        if !std::mem::replace(&mut self.is_in_line, true) {
            line.push_back(self.index);
        }
        line.front() == Some(&self.index)
    }

    pub(super) fn leave_line(&mut self) {
        if std::mem::take(&mut self.is_in_line) {
            let mut line = self.team.line();
            line.retain(|index| *index != self.index);
            if let Some(next) = line.front() {
                self.team.wake(*next);
            }
        }
    }

    /// The current round. A thread reads it before it looks at its queues.
    pub(super) fn round(&self) -> u64 {
        self.team.round.load(Ordering::SeqCst)
    }

    /// Records that this thread has no request left. Returns whether all have done so in `round`.
    pub(super) fn report_idle(&self, round: u64) -> bool {
        let idle_in = &self.team.idle_in;
        if idle_in[self.index].load(Ordering::SeqCst) != round {
            idle_in[self.index].store(round, Ordering::SeqCst);
            self.team.wake(0);
        }
        idle_in.iter().all(|it| it.load(Ordering::SeqCst) == round)
    }

    /// Begins a round if the control queue has new requests.
    pub(super) fn watch_control(&mut self, available_index: u16) {
        if self.control_index.replace(available_index) != Some(available_index) {
            self.team.round.fetch_add(1, Ordering::SeqCst);
            (0..self.team.events.len()).for_each(|index| self.team.wake(index));
        }
    }

    /// The thread gives its queues back.
    pub(super) fn stop(&mut self) {
        self.leave_line();
        self.control_index = None;
    }
}

#[cfg(test)]
mod tests {
    use vmm_sys_util::eventfd::EFD_NONBLOCK;

    use super::*;

    fn pair() -> [Member; 2] {
        let team = Team::new([(); 2].map(|()| EventFd::new(EFD_NONBLOCK).unwrap()).into());
        [0, 1].map(|index| Member::new(Arc::clone(&team), index))
    }

    fn is_woken(member: &Member) -> bool {
        member.team.events[member.index].read().is_ok()
    }

    #[test]
    fn threads_take_turns_under_a_limit() {
        let [mut first, mut second] = pair();
        assert!(first.is_first_in_line() && !second.is_first_in_line());
        first.leave_line();
        assert!(!first.is_first_in_line());
        assert!(is_woken(&second) && second.is_first_in_line());
        second.stop();
        assert!(is_woken(&first) && first.is_first_in_line());
    }

    #[test]
    fn an_abort_waits_until_every_thread_has_been_idle_since_it_arrived() {
        let [mut first, second] = pair();
        let earlier = second.round();
        first.watch_control(1);
        second.report_idle(earlier);
        assert!(!first.report_idle(first.round()));
        assert!(is_woken(&first) && is_woken(&second));
        second.report_idle(second.round());
        assert!(is_woken(&first) && first.report_idle(first.round()));
    }
}
