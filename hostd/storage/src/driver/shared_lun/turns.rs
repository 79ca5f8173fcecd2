//! Serializes a host's metadata changes, and lets the urgent ones go first.

use std::sync::{Condvar, Mutex, PoisonError};

use crate::locked;

/// Declared in the order in which changes are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// A guest pauses if the extension is late.
    Extension,
    Other,
}

#[derive(Default)]
struct Queue {
    is_taken: bool,
    next_ticket: u64,
    waiting: Vec<(Urgency, u64)>,
}

#[derive(Default)]
pub(super) struct Turns {
    queue: Mutex<Queue>,
    ended: Condvar,
}

/// The right to change the metadata, until it is dropped.
pub(super) struct Turn<'a>(&'a Turns);

impl Turns {
    pub(super) fn wait(&self, urgency: Urgency) -> Turn<'_> {
        let mut queue = locked(&self.queue);
        let place = (urgency, queue.next_ticket);
        queue.next_ticket += 1;
        queue.waiting.push(place);
        let must_wait = |it: &mut Queue| it.is_taken || it.waiting.iter().any(|it| *it < place);
        let waited = self.ended.wait_while(queue, must_wait);
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        queue.waiting.retain(|it| *it != place);
        queue.is_taken = true;
        Turn(self)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        locked(&self.0.queue).is_taken = false;
        self.0.ended.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::Urgency::{Extension, Other};
    use super::*;

    #[test]
    fn an_extension_overtakes_the_changes_that_wait() {
        let (turns, order) = (&Turns::default(), &Mutex::new(Vec::new()));
        std::thread::scope(|scope| {
            let _running = turns.wait(Other);
            for (number, urgency) in [Other, Other, Extension].into_iter().enumerate() {
                scope.spawn(move || {
                    let _turn = turns.wait(urgency);
                    locked(order).push(number);
                });
                while locked(&turns.queue).waiting.len() <= number {
                    std::thread::yield_now();
                }
            }
        });
        assert_eq!(*locked(order), [2, 0, 1]);
    }
}
