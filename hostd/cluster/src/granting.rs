//! What the leader knows of leases: which hosts have asked for one, and from which it is taking the VMs away.
//!
//! It is only in memory, and worth something only in the term in which this host leads. `docs/decisions/leases.md` says why that is
//! enough, and `tests/leases.rs` looks at all that could come of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::ids::HostId;
use tokio::time::Instant;

/// By how much of a lease's length a host's clock may be slower than this one: one part in so many.
const DRIFT: u32 = 10;
/// More than the grain of the clock that deadlines are counted by.
const GRAIN: Duration = Duration::from_millis(50);

/// How long to wait until `time` has certainly passed on another host's clock.
pub(super) fn with_drift(time: Duration) -> Duration {
    time + time / DRIFT + GRAIN
}

/// Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Leases {
    length: Duration,
    book: Arc<Mutex<Book>>,
}

#[derive(Debug)]
struct Book {
    term: u64,
    /// Nothing from before this counts: this host did not lead yet, or stood still.
    since: Instant,
    looked: Instant,
    asked: BTreeMap<HostId, Instant>,
    /// They get no leases until that is agreed on.
    taken: BTreeSet<HostId>,
}

impl Leases {
    /// Of this length.
    pub(super) fn new(length: Duration) -> Self {
        let now = Instant::now();
        let book = Book {
            term: 0,
            since: now,
            looked: now,
            asked: BTreeMap::new(),
            taken: BTreeSet::new(),
        };
        Self {
            length,
            book: Arc::new(Mutex::new(book)),
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A host asks for a lease; whether it may have one, if this host really leads.
    pub(super) fn asked(&self, host: HostId) -> bool {
        let mut book = self.book();
        if book.taken.contains(&host) {
            return false;
        }
        book.asked.insert(host, Instant::now());
        true
    }

    /// This host leads in this term. Called again and again: after a gap nobody can say who was silent meanwhile.
    pub(super) fn lead(&self, term: u64) {
        let now = Instant::now();
        let mut book = self.book();
        if book.term != term || now.duration_since(book.looked) > self.length / 2 {
            book.since = now;
        }
        if book.term != term {
            book.term = term;
            book.taken.clear();
        }
        book.looked = now;
    }

    /// Whether all leases are over that the host has ever had. If so it gets no more until [`Self::settled`].
    pub(super) fn take(&self, term: u64, host: HostId) -> bool {
        let mut book = self.book();
        let last = book.asked.get(&host).copied().max(Some(book.since));
        let over = last.is_some_and(|last| last.elapsed() > with_drift(self.length));
        if book.term != term || !(over || book.taken.contains(&host)) {
            return false;
        }
        book.taken.insert(host);
        true
    }

    /// The hosts from which VMs are being taken away.
    pub(super) fn taken(&self) -> BTreeSet<HostId> {
        self.book().taken.clone()
    }

    /// What was taken from the host is agreed on. What found no place is tried again after another lease's time.
    pub(super) fn settled(&self, term: u64, host: HostId) {
        let mut book = self.book();
        if book.term == term && book.taken.remove(&host) {
            book.asked.insert(host, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    const LENGTH: Duration = Duration::from_secs(10);
    const OVER: Duration = Duration::from_millis(11_100);
    const HOST: HostId = HostId(Uuid::from_u128(1));

    /// Time passes for a leader that looks often.
    async fn pass(leases: &Leases, term: u64, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::advance(Duration::from_millis(100)).await;
            leases.lead(term);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn vms_are_taken_only_when_every_lease_is_over() {
        let leases = Leases::new(LENGTH);
        leases.lead(3);
        pass(&leases, 3, LENGTH).await;
        assert!(
            !leases.take(3, HOST),
            "an earlier leader may have granted one"
        );
        assert!(leases.asked(HOST));
        pass(&leases, 3, LENGTH).await;
        assert!(!leases.take(3, HOST));
        pass(&leases, 3, OVER - LENGTH).await;
        assert!(!leases.take(2, HOST));
        assert!(leases.take(3, HOST));

        assert!(!leases.asked(HOST), "it is being taken away");
        assert!(leases.take(3, HOST), "it is tried until it is agreed on");
        leases.settled(2, HOST);
        assert!(!leases.asked(HOST));
        leases.settled(3, HOST);
        assert!(!leases.take(3, HOST));
        assert!(leases.asked(HOST));
    }

    #[tokio::test(start_paused = true)]
    async fn neither_another_term_nor_a_standstill_is_anybodys_silence() {
        let leases = Leases::new(LENGTH);
        leases.lead(3);
        pass(&leases, 3, OVER).await;
        assert!(leases.take(3, HOST));
        leases.lead(5);
        assert!(leases.taken().is_empty());
        assert!(!leases.take(5, HOST));
        tokio::time::advance(OVER).await;
        leases.lead(5);
        assert!(!leases.take(5, HOST), "it was this host that stood");
        pass(&leases, 5, OVER).await;
        assert!(leases.take(5, HOST));
    }
}
