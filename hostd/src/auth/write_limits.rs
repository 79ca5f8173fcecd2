//! Limits the load that one user's writes put on the Raft log.
//!
//! A request is paced before its handler runs, and only then can it be refused. A 429 therefore
//! means that nothing was done. Each command then takes in-flight slots until it is committed, so
//! an upload or a wait for another system holds none.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::ids::UserId;
use api::{ApiError, ErrorCode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::{Caller, Origin, throttle};

/// The time that a write, and each KiB of it, takes from a budget: 1,000 writes or 1 MiB a second.
const COST: Duration = Duration::from_millis(1);
/// How much of its budget an idle user can spend at once.
const BURST: Duration = Duration::from_secs(5);
/// Longest time that a request waits for its turn. A request that would wait longer is refused.
const QUEUE_WITHIN: Duration = Duration::from_secs(5);
/// Small commands in flight.
const SLOTS: usize = 64;
/// A command takes one more slot for each of these, so the largest requests go one at a time.
const SLOT_BYTES: usize = 8 << 10;
/// Commands that hold or wait for slots, beyond which requests are refused.
const BACKLOG_MAX: usize = 512;
/// Longest wait for slots. Only a cluster that commits slowly or has no quorum needs that long.
const SLOTS_WITHIN: Duration = Duration::from_secs(10);
/// From this number of accounts on, idle ones are dropped.
const ACCOUNTS_KEPT: usize = 1024;

/// The budgets of all callers on this host.
#[derive(Debug, Default)]
pub(crate) struct WriteLimits {
    accounts: Mutex<HashMap<Writer, Arc<Account>>>,
}

/// One caller's budget. The local console has no limits.
pub(crate) struct Budget(Option<Arc<Account>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Writer {
    /// All sessions and tokens of a user.
    User(UserId),
    Anonymous(IpAddr),
}

#[derive(Debug)]
struct Account {
    /// When all that was spent has been earned back (generic cell rate algorithm).
    paid_at: Mutex<Instant>,
    slots: Semaphore,
    /// Each command that holds or waits for slots has a clone, so a cancelled one stops counting.
    backlog: Arc<()>,
}

impl WriteLimits {
    pub(crate) fn budget(&self, caller: &Caller, from: Origin) -> Budget {
        let writer = match caller {
            _ if from.is_console() => return Budget(None),
            Caller::Console => return Budget(None),
            Caller::User { id, .. } => Writer::User(*id),
            Caller::Nobody => Writer::Anonymous(throttle::network(from.address())),
        };
        let mut accounts = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
        if accounts.len() >= ACCOUNTS_KEPT && !accounts.contains_key(&writer) {
            accounts.retain(|_, it| Arc::strong_count(it) > 1 || it.is_in_debt());
        }
        let account = accounts.entry(writer).or_insert_with(|| {
            Arc::new(Account {
                paid_at: Mutex::new(Instant::now()),
                slots: Semaphore::new(SLOTS),
                backlog: Arc::default(),
            })
        });
        Budget(Some(Arc::clone(account)))
    }
}

impl Budget {
    /// Waits for the turn of a request with a body of this size, or refuses it at once.
    pub(crate) async fn admit(&self, bytes: usize) -> Result<(), ApiError> {
        let Some(account) = &self.0 else {
            return Ok(());
        };
        let has_room = Arc::strong_count(&account.backlog) <= BACKLOG_MAX;
        let wait = has_room.then(|| account.spend(COST + size_cost(bytes), QUEUE_WITHIN));
        pause(wait.flatten().ok_or_else(rate_limited)?).await;
        Ok(())
    }

    /// Waits for the turn of an upload. It is never refused, because a client may be unable to
    /// read its source again.
    pub(crate) async fn admit_upload(&self) {
        let wait = (self.0.as_ref()).and_then(|it| it.spend(COST, Duration::MAX));
        pause(wait.unwrap_or_default()).await;
    }

    /// Charges for the bytes by which a command exceeds its request. Later requests wait for them.
    pub(crate) fn charge(&self, bytes: usize) {
        if let Some(account) = &self.0 {
            account.spend(size_cost(bytes), Duration::MAX);
        }
    }

    /// Runs `work` once there are slots for this many bytes.
    pub(crate) async fn in_flight<T>(
        &self,
        bytes: usize,
        work: impl Future<Output = T>,
    ) -> Result<T, ApiError> {
        let Some(account) = &self.0 else {
            return Ok(work.await);
        };
        let _counted = Arc::clone(&account.backlog);
        let slots = (1 + bytes / SLOT_BYTES).min(SLOTS) as u32;
        let Ok(Ok(_held)) = timeout(SLOTS_WITHIN, account.slots.acquire_many(slots)).await else {
            return Err(ApiError::new(
                ErrorCode::Unavailable,
                "your earlier requests are still waiting for the cluster",
                "check that the cluster has quorum, then retry",
            ));
        };
        Ok(work.await)
    }
}

impl Account {
    /// Returns how long the caller must wait. If that exceeds `wait_max`, nothing is spent.
    fn spend(&self, cost: Duration, wait_max: Duration) -> Option<Duration> {
        let mut paid_at = self.paid_at.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let debt = paid_at.saturating_duration_since(now) + cost;
        let wait = debt.saturating_sub(BURST);
        if wait > wait_max {
            return None;
        }
        *paid_at = now + debt;
        Some(wait)
    }

    fn is_in_debt(&self) -> bool {
        *self.paid_at.lock().unwrap_or_else(PoisonError::into_inner) > Instant::now()
    }
}

fn size_cost(bytes: usize) -> Duration {
    COST * u32::try_from(bytes >> 10).unwrap_or(u32::MAX)
}

/// Even a timer of zero waits for the next millisecond.
async fn pause(wait: Duration) {
    if !wait.is_zero() {
        sleep(wait).await;
    }
}

/// Clients retry by themselves only if the wait is as short as the default of one second.
fn rate_limited() -> ApiError {
    ApiError::new(
        ErrorCode::RateLimited,
        "you have sent too many writes to this host; this request was not executed",
        "wait 1 second and try again, or send fewer requests in parallel",
    )
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use api::ids::TokenId;
    use api::users::Role;
    use futures_util::FutureExt;

    use super::*;

    const REMOTE: Origin = Origin::Address(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)));

    fn user(id: UserId) -> Caller {
        Caller::User {
            id,
            name: "ann".parse().unwrap(),
            role: Role::Operator,
            token: TokenId::mint(),
        }
    }

    /// The numbers of requests that pass at once, and that are queued, until the first refusal.
    fn flood(budget: &Budget, bytes: usize) -> (usize, usize) {
        let (mut passed, mut queued) = (0, 0);
        loop {
            match budget.admit(bytes).now_or_never() {
                Some(Ok(())) => passed += 1,
                None => queued += 1,
                Some(Err(error)) => {
                    assert_eq!(error.code, ErrorCode::RateLimited);
                    return (passed, queued);
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_then_requests_are_queued_and_then_refused() {
        let limits = WriteLimits::default();
        let (ann, bob) = (UserId::mint(), UserId::mint());
        assert_eq!(flood(&limits.budget(&user(ann), REMOTE), 100), (5000, 5000));
        // Another token of the same user shares the budget.
        let budget = limits.budget(&user(ann), REMOTE);
        assert_eq!(flood(&budget, 100), (0, 0));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(flood(&budget, 100), (0, 1000));
        budget.admit_upload().await;

        let budget = limits.budget(&user(bob), REMOTE);
        assert_eq!(flood(&budget, 249 << 10), (20, 20));
        let console = limits.budget(&user(bob), Origin::Local { uid: 0 });
        assert_eq!(console.admit(249 << 10).now_or_never(), Some(Ok(())));

        let anonymous = limits.budget(&Caller::Nobody, REMOTE);
        anonymous.charge(4000 << 10);
        assert_eq!(flood(&anonymous, 0), (1000, 5000));
    }

    #[tokio::test(start_paused = true)]
    async fn commands_wait_for_slots_and_a_long_backlog_refuses_requests() {
        let budget = WriteLimits::default().budget(&user(UserId::mint()), REMOTE);
        let runs_at_once = |bytes| budget.in_flight(bytes, async {}).now_or_never().is_some();
        let hang = |bytes| {
            let mut command = Box::pin(budget.in_flight(bytes, pending::<()>()));
            assert!(command.as_mut().now_or_never().is_none());
            command
        };
        let large = hang(256 << 10);
        assert!(runs_at_once(100) && !runs_at_once(256 << 10));
        drop(large);

        // Tokio would otherwise make the semaphore yield after 128 operations.
        let mut backlog = Vec::new();
        for count in 0..BACKLOG_MAX {
            assert_eq!(runs_at_once(100), count < SLOTS);
            backlog.push(hang(100));
            tokio::task::yield_now().await;
        }
        let refused = budget.admit(100).await.unwrap_err();
        assert_eq!(refused.code, ErrorCode::RateLimited);
        let late = budget.in_flight(100, async {}).await.unwrap_err();
        assert_eq!(late.code, ErrorCode::Unavailable);
        drop(backlog);
        assert!(budget.admit(100).await.is_ok() && runs_at_once(100));
    }
}
