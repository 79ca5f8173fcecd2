//! A host that was away knows neither the members nor the leader that came meanwhile, and would refuse them for ever:
//! when somebody unknown comes, it asks the members it does know.

use std::time::Duration;

use api::ids::HostId;
use futures_util::future::join_all;
use hostd_sys::background;
use tokio_util::sync::CancellationToken;

use super::wire;
use crate::peers::{Introduction, PeerError, Peers};
use crate::watch::Changes;

/// Strangers come as often as they like; the members are asked no more often than this.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// For one member's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Asks whenever it is due, until told to end.
pub(super) async fn run(peers: Peers, changes: Changes, ended: CancellationToken) {
    let asking = async {
        loop {
            peers.stranger().await;
            if let Some(told) = ask(&peers, changes.revision()).await {
                tracing::info!(
                    revision = told.revision,
                    "received the member list from another host"
                );
                peers.introduce(told);
            }
            background::end_pass(None);
            tokio::time::sleep(ASK_EVERY).await;
        }
    };
    tokio::select! {
        () = ended.cancelled() => {}
        () = asking => {}
    }
}

/// The members as the first host knows them whose state is newer than ours.
async fn ask(peers: &Peers, revision: u64) -> Option<Introduction> {
    for (host, _) in peers.others() {
        let asking = peers.call(host, wire::MEMBERS, bytes::Bytes::new());
        let reply = tokio::time::timeout(ANSWER_WITHIN, asking).await;
        let Ok(Ok(reply)) = reply else { continue };
        let told = api::json::from_slice::<Introduction>(&reply).ok();
        if let Some(told) = told.filter(|told| told.revision > Some(revision)) {
            return Some(told);
        }
    }
    None
}

/// The members that answer, whatever they say.
pub(super) async fn answering(peers: &Peers) -> Vec<HostId> {
    let others = peers.others().into_iter().map(|(host, _)| async move {
        let asking = peers.call(host, wire::MEMBERS, bytes::Bytes::new());
        let reply = tokio::time::timeout(ANSWER_WITHIN, asking).await;
        let lives = matches!(reply, Ok(Ok(_) | Err(PeerError::Refused { .. })));
        lives.then_some(host)
    });
    join_all(others).await.into_iter().flatten().collect()
}
