//! Serializes the dumps of a netlink socket, and avoids those that grow with the number of VMs.
//!
//! The kernel rejects a dump with `EBUSY` until the previous dump has been read to its end.

use std::fs;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{TryStream, TryStreamExt as _};
use hostd_sys::tasks::spawn;
use netlink_packet_route::link::LinkMessage;
use rtnetlink::{Error, Handle};
use tokio::sync::Mutex;

use crate::names::CLASS;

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

    /// All links, possibly without the taps of VMs.
    pub(crate) async fn host_links(&self, handle: &Handle) -> Result<Vec<LinkMessage>, Error> {
        match without_taps(handle, Path::new(CLASS)).await {
            Some(links) => Ok(links),
            None => self.run(|| handle.link().get().execute()).await,
        }
    }
}

/// The link with this name or alternative name.
pub(super) async fn named(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, Error> {
    let mut replies = pin!(handle.link().get().match_name(name.to_owned()).execute());
    match replies.try_next().await {
        // A name that is too long is out of range.
        Err(Error::NetlinkError(error))
            if matches!(
                error.to_io().raw_os_error(),
                Some(libc::ENODEV | libc::ERANGE)
            ) =>
        {
            Ok(None)
        }
        reply => reply,
    }
}

/// Requests the other links one by one, because a dump cannot exclude a kind. `None` if a dump is
/// about as cheap, or if a link has disappeared or was renamed meanwhile.
async fn without_taps(handle: &Handle, class: &Path) -> Option<Vec<LinkMessage>> {
    let (mut names, mut taps) = (Vec::new(), 0);
    for entry in fs::read_dir(class).ok()? {
        let entry = entry.ok()?;
        let name = entry.file_name().into_string().ok()?;
        let mac = name.strip_prefix('t').unwrap_or_default();
        if mac.len() == 12 && mac.bytes().all(|it| it.is_ascii_hexdigit()) {
            taps += 1;
        } else if name != "bonding_masters" {
            names.push(name);
        }
    }
    if taps <= names.len() {
        return None;
    }
    let mut links = Vec::new();
    for name in names {
        links.push(named(handle, &name).await.ok()??);
    }
    links.sort_by_key(|it| it.header.index);
    Some(links)
}

#[cfg(test)]
mod tests;
