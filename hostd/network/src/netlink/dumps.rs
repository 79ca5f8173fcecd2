//! Serializes the dumps of a netlink socket.
//!
//! The kernel rejects a dump with `EBUSY` until the previous dump has been read to its end.

use std::sync::Arc;

use futures_util::{TryStream, TryStreamExt as _};
use hostd_sys::tasks::spawn;
use rtnetlink::Error;
use tokio::sync::Mutex;

/// The dump queue of one socket. Clones share the queue.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dumps(Arc<Mutex<()>>);

impl Dumps {
    /// Starts a dump and collects its messages. The dump finishes even if the caller is cancelled.
    pub(crate) async fn run<S>(&self, start: impl FnOnce() -> S) -> Result<Vec<S::Ok>, Error>
    where
        S: TryStream<Ok: Send, Error = Error> + Send + 'static,
    {
        let guard = self.0.clone().lock_owned().await;
        let messages = start();
        let reader = spawn(async move {
            let _guard = guard;
            messages.try_collect().await
        });
        reader.await.unwrap_or(Err(Error::RequestFailed))
    }
}
