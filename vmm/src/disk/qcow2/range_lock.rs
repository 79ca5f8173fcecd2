//! Locks that the requests of one disk await: on ranges of numbers, granted in order of arrival.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Mutex;
use std::task::{Poll, Waker};

use crate::disk::handle::locked;

/// Whether others may hold an overlapping range at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Shared,
    Exclusive,
}

/// A range is granted once no earlier claim conflicts with it, so nobody starves.
#[derive(Default)]
pub(super) struct RangeLock(Mutex<Claims>);

#[derive(Default)]
struct Claims {
    /// Ordered by ticket.
    list: VecDeque<Claim>,
    next_ticket: u64,
    exclusive: usize,
    waiting: usize,
}

struct Claim {
    ticket: u64,
    range: Range<u64>,
    mode: Mode,
    /// Present until the claim is granted.
    waker: Option<Waker>,
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

impl Claims {
    /// Whether one of the first `count` claims conflicts with this one.
    fn blocks(&self, count: usize, range: &Range<u64>, mode: Mode) -> bool {
        let conflicts = |other: &Claim| {
            (mode == Mode::Exclusive || other.mode == Mode::Exclusive)
                && overlap(&other.range, range)
        };
        (mode == Mode::Exclusive || self.exclusive > 0) && self.list.range(..count).any(conflicts)
    }

    fn add(&mut self, range: Range<u64>, mode: Mode, waker: Option<Waker>) -> u64 {
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.exclusive += usize::from(mode == Mode::Exclusive);
        self.waiting += usize::from(waker.is_some());
        self.list.push_back(Claim {
            ticket,
            range,
            mode,
            waker,
        });
        ticket
    }

    fn position(&self, ticket: u64) -> usize {
        self.list.partition_point(|claim| claim.ticket < ticket)
    }
}

impl RangeLock {
    /// Takes the range if that needs no waiting.
    pub(super) fn try_lock(&self, range: Range<u64>, mode: Mode) -> Option<Guard<'_>> {
        let mut claims = locked(&self.0);
        if claims.blocks(claims.list.len(), &range, mode) {
            return None;
        }
        let ticket = claims.add(range, mode, None);
        Some(Guard { lock: self, ticket })
    }

    /// Waits for the range.
    pub(super) async fn lock(&self, range: Range<u64>, mode: Mode) -> Guard<'_> {
        if let Some(guard) = self.try_lock(range.clone(), mode) {
            return guard;
        }
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let ticket = locked(&self.0).add(range, mode, Some(waker));
        poll_fn(|_| {
            let claims = locked(&self.0);
            match claims.list[claims.position(ticket)].waker {
                Some(_) => Poll::Pending,
                None => Poll::Ready(()),
            }
        })
        .await;
        Guard { lock: self, ticket }
    }

    /// Waits for exclusive use of one number.
    pub(super) async fn lock_one(&self, number: u64) -> Guard<'_> {
        self.lock(number..number + 1, Mode::Exclusive).await
    }

    /// Waits for any one of the numbers below `count`, which is at most 64.
    pub(super) async fn lock_any(&self, count: u64) -> Guard<'_> {
        let number = {
            let claims = locked(&self.0);
            let numbers = claims.list.iter().map(|claim| claim.range.start);
            let taken = numbers.fold(0_u64, |taken, number| taken | 1 << number);
            match u64::from(taken.trailing_ones()) {
                free if free < count => free,
                _ => claims.next_ticket % count,
            }
        };
        self.lock_one(number).await
    }

    pub(super) fn is_free(&self) -> bool {
        locked(&self.0).list.is_empty()
    }
}

/// A granted range, until it is dropped.
pub(super) struct Guard<'a> {
    lock: &'a RangeLock,
    ticket: u64,
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let claims = &mut *locked(&self.lock.0);
        let position = claims.position(self.ticket);
        let Some(released) = claims.list.remove(position) else {
            return;
        };
        claims.exclusive -= usize::from(released.mode == Mode::Exclusive);
        for index in position..claims.list.len() {
            if claims.waiting == 0 {
                break;
            }
            let claim = &claims.list[index];
            if claim.waker.is_some()
                && overlap(&claim.range, &released.range)
                && !claims.blocks(index, &claim.range, claim.mode)
                && let Some(waker) = claims.list[index].waker.take()
            {
                claims.waiting -= 1;
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Context;

    use super::*;

    #[test]
    fn a_waiting_claim_holds_back_only_later_claims_that_overlap_it() {
        let (lock, mut context) = (RangeLock::default(), Context::from_waker(Waker::noop()));
        let readers = [0..4, 2..6].map(|range| lock.try_lock(range, Mode::Shared).unwrap());
        let mut writer = pin!(lock.lock(3..5, Mode::Exclusive));
        assert!(writer.as_mut().poll(&mut context).is_pending());
        assert!(lock.try_lock(4..9, Mode::Shared).is_none());
        assert!(lock.try_lock(5..9, Mode::Shared).is_some());
        for reader in readers {
            assert!(writer.as_mut().poll(&mut context).is_pending());
            drop(reader);
        }
        assert!(writer.as_mut().poll(&mut context).is_ready());
        assert!(lock.is_free());
    }
}
