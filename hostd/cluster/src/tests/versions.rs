//! Hosts of two versions in one cluster, and each of them updated.

use api::ErrorCode;
use api::units::Millis;
use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta, State};

use super::lab::{Host, PATIENCE, cluster_with};
use crate::ProposeError;

/// Something that the first versions do not know.
async fn ask_for_news(host: &Host) -> Result<(), ProposeError> {
    let news = Command::LevelRaise { level: LEVEL };
    let asked = host.cluster.propose(Meta::host(Millis(1)), news).await;
    asked.map(drop)
}

pub(super) async fn reaches_level(host: &Host, level: u32) {
    let mut applied = host.cluster.watch();
    let reached = applied.wait_for(|_| host.cluster.read(State::level) == level);
    tokio::time::timeout(PATIENCE, reached)
        .await
        .unwrap_or_else(|_| panic!("{} reaches level {level}", host.id))
        .unwrap();
}

#[tokio::test]
async fn what_is_new_can_be_used_once_the_last_host_is_updated() {
    let mut hosts = cluster_with(3, 1).await;
    for updated in 0..3 {
        for host in &hosts {
            // All that there was before goes on.
            host.note(updated).await.unwrap();
            let refused = ask_for_news(host).await.unwrap_err();
            assert!(
                matches!(&refused, ProposeError::Refused(why) if why.code == ErrorCode::NotReady),
                "{updated} of 3 are updated: {refused}"
            );
        }
        let host = hosts.remove(0).off().await;
        hosts.push(host.with(LEVEL).on().await);
    }
    for host in &hosts {
        reaches_level(host, LEVEL).await;
        ask_for_news(host).await.unwrap();
    }
}

#[tokio::test]
async fn a_host_that_goes_back_to_an_older_version_says_so_and_is_whole_with_the_newer_one() {
    let mut hosts = cluster_with(3, LEVEL).await;
    let older = hosts.remove(2).off().await.with(1);
    let why = older.fails().await;
    assert!(why.contains("update this host"), "{why}");
    let last = hosts[0].note(1).await.unwrap();
    let newer = older.with(LEVEL).on().await;
    newer.reaches(last).await;
    newer.assert_agrees_with(&hosts[0]).await;
}
