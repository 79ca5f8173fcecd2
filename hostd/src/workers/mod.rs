//! The worker set, which runs a loop's long jobs, at most one for each key.
//!
//! The loop reads from the state which jobs are wanted; this module knows nothing of them. A key
//! stays taken until the loop frees it, so a job is repeated only if the loop asks for that.

use std::fmt::Debug;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hostd_state::Fault;
use hostd_sys::timers;
use hostd_sys::{background, tasks};
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

/// Dropping the set aborts its workers. Keys appear in support bundles, and must have no secret.
pub(crate) struct Workers<'a, K, T = ()>(Vec<Worker<'a, K, T>>);

struct Worker<'a, K, T> {
    key: K,
    end: BoxFuture<'a, T>,
    task: Option<AbortHandle>,
}

impl<K, T> Default for Workers<'_, K, T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: PartialEq + Debug> Workers<'_, K> {
    /// Runs `work` in its own task, unless the key is taken. A panic ends only this worker.
    pub(crate) fn spawn(&mut self, key: K, work: impl Future<Output = ()> + Send + 'static) {
        if !self.contains(&key) {
            let handle = tasks::spawn(background::worker(&format!("{key:?}"), work));
            let task = Some(handle.abort_handle());
            let end = AbortOnDropHandle::new(handle).map(drop).boxed();
            self.0.push(Worker { key, end, task });
        }
    }

    /// Like [`Self::spawn`], but a worker that fails keeps its key for `pause`.
    pub(crate) fn spawn_with_back_off(
        &mut self,
        key: K,
        pause: Duration,
        work: impl Future<Output = Result<(), Fault>> + Send + 'static,
    ) {
        self.spawn(key, async move {
            if let Err(fault) = work.await {
                background::failed(&fault.cause);
                timers::pause(pause).await;
            }
        });
    }

    /// Frees the keys of the spawned workers that have returned or panicked.
    pub(crate) fn reap(&mut self) {
        self.0
            .retain(|it| !it.task.as_ref().is_some_and(AbortHandle::is_finished));
    }
}

impl<'a, K: PartialEq + Debug, T> Workers<'a, K, T> {
    pub(crate) fn new() -> Self {
        Self(Vec::new())
    }

    /// Adds `work`, unless the key is taken. It runs only during [`Self::next_ended`], stops
    /// before a drop returns, and passes a panic on to the loop.
    pub(crate) fn add_inline(&mut self, key: K, work: BoxFuture<'a, T>)
    where
        T: 'a,
    {
        if !self.contains(&key) {
            let (end, task) = (background::worker(&format!("{key:?}"), work).boxed(), None);
            self.0.push(Worker { key, end, task });
        }
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.iter().any(|it| it.key == *key)
    }

    /// Whether fewer than `limit` of these keys are taken.
    pub(crate) fn has_room(&self, limit: usize, among: &[K]) -> bool {
        self.0.iter().filter(|it| among.contains(&it.key)).count() < limit
    }

    /// Aborts the other workers at their next `await`, and frees their keys at once. A job that
    /// must clean up, or must not overlap its successor, watches the state and returns instead.
    pub(crate) fn abort_unless(&mut self, is_wanted: impl Fn(&K) -> bool) {
        self.0.retain(|it| is_wanted(&it.key));
    }

    /// Waits for a worker to end, and frees its key. `None` if the set is empty. Cancel safe.
    pub(crate) async fn next_ended(&mut self) -> Option<T> {
        if self.0.is_empty() {
            return None;
        }
        poll_fn(|context| {
            for (index, worker) in self.0.iter_mut().enumerate() {
                if let Poll::Ready(output) = worker.end.poll_unpin(context) {
                    self.0.remove(index);
                    return Poll::Ready(Some(output));
                }
            }
            Poll::Pending
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use api::FaultCode;
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Counts as a reference until it is dropped.
    async fn hold(_alive: Arc<()>) {
        pending::<()>().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_is_taken_until_its_worker_has_ended_and_is_reaped() {
        let (mut workers, alive) = (Workers::<u8>::new(), Arc::new(()));
        workers.spawn(1, sleep(SECOND));
        workers.reap();
        workers.spawn(1, hold(alive.clone()));
        sleep(2 * SECOND).await;
        workers.spawn(1, hold(alive.clone()));
        assert_eq!(Arc::strong_count(&alive), 1);
        workers.reap();
        workers.spawn(1, hold(alive.clone()));
        assert_eq!(Arc::strong_count(&alive), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn workers_stop_when_unwanted_or_when_the_set_is_dropped() {
        let (mut workers, alive) = (Workers::<u8>::new(), Arc::new(()));
        workers.spawn(1, hold(alive.clone()));
        workers.spawn(2, hold(alive.clone()));
        workers.abort_unless(|key| *key == 2);
        sleep(SECOND).await;
        assert!(workers.contains(&2));
        assert_eq!(Arc::strong_count(&alive), 2);
        drop(workers);
        sleep(SECOND).await;
        assert_eq!(Arc::strong_count(&alive), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_failure_backs_off() {
        let mut workers = Workers::<u8>::new();
        let fault = hostd_sys::fault(FaultCode::Unavailable, "no quorum", "wait");
        for (result, waits) in [(Ok(()), false), (Err(fault), true)] {
            let began = Instant::now();
            workers.spawn_with_back_off(1, SECOND, std::future::ready(result));
            assert!(workers.next_ended().await.is_some());
            assert_eq!(began.elapsed() >= SECOND, waits);
        }
        assert!(workers.next_ended().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn inline_workers_count_towards_a_limit_and_stop_with_the_set() {
        let (mut workers, alive) = (Workers::<u8>::new(), Arc::new(()));
        workers.add_inline(1, sleep(2 * SECOND).boxed());
        workers.add_inline(2, hold(alive.clone()).boxed());
        assert!(timeout(SECOND, workers.next_ended()).await.is_err());
        assert!(!workers.has_room(1, &[1, 3]));
        assert!(workers.next_ended().await.is_some());
        assert!(workers.has_room(1, &[1, 3]));
        drop(workers);
        assert_eq!(Arc::strong_count(&alive), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_is_listed_and_its_panic_is_recorded_on_its_loop() {
        let loops = background::Loops::default();
        let run = async {
            let mut workers = Workers::<u8>::new();
            workers.spawn(7, async { panic!("a bug") });
            assert_eq!(loops.status()[1].worker_of.as_deref(), Some("copies"));
            assert!(workers.next_ended().await.is_some());
            assert!(!workers.contains(&7));
        };
        loops.track("copies", run).await;
        assert_eq!(loops.status().len(), 1);
        let failure = loops.status().remove(0).last_failure.unwrap();
        assert_eq!(failure.error.unwrap(), "7: panicked");
    }
}
