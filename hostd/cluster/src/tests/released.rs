//! Three hosts that start from the logs of earlier releases. See `compat/README.md`.

use std::path::Path;
use std::process::Command as Program;

use api::ids::HostId;
use hostd_state::Command;
use hostd_state::apply::invariants;
use hostd_state::apply::level::LEVEL;
use openraft::EntryPayload;

use super::lab::Host;
use super::versions::reaches_level;
use crate::log::Log;
use crate::types::Entry;

/// The log of 0.1.0 was recorded on a single host.
const RELEASES: [&str; 5] = ["584e83a", "ea1d05a9", "28494fb5", "e9225f4b", "b61f664f"];

fn recorded_log(release: &str) -> Vec<Entry> {
    let compat = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../compat");
    let dir = tempfile::tempdir().unwrap();
    let mut tar = Program::new("tar");
    tar.arg("-xzf")
        .arg(compat.join(release).join("host.tar.gz"));
    assert!(tar.current_dir(&dir).status().unwrap().success());
    let log = Log::open(&dir.path().join("raft-log")).unwrap();
    log.entries_read(0, u64::MAX).unwrap()
}

fn three_voters(entry: &Entry) -> Option<Vec<HostId>> {
    let EntryPayload::Membership(members) = &entry.payload else {
        return None;
    };
    let [voters] = members.get_joint_config().as_slice() else {
        return None;
    };
    (voters.len() == 3).then(|| voters.iter().map(|it| HostId::from(*it)).collect())
}

fn changes_hosts(entry: &Entry) -> bool {
    let EntryPayload::Normal(batch) = &entry.payload else {
        return matches!(entry.payload, EntryPayload::Membership(_));
    };
    let mut commands = batch.proposals.iter().map(|it| &it.command);
    commands.any(|it| matches!(it, Command::HostJoin { .. } | Command::HostRemove { .. }))
}

#[tokio::test]
async fn three_hosts_with_released_logs_of_unequal_length_end_equal() {
    for release in RELEASES {
        let log = recorded_log(release);
        let mut entries = log.iter().enumerate();
        let (first, ids) = (entries.find_map(|(at, it)| Some((at, three_voters(it)?)))).unwrap();
        let (end, _) = entries.find(|(_, it)| changes_hosts(it)).unwrap();
        assert!(end - first > 30, "{release} has only {first}..{end}");
        let lengths = [first + 1, end - 10, end];
        let logs = ids.into_iter().zip(lengths.map(|it| log[..it].to_vec()));

        let hosts = Host::resume_all(logs.collect()).await;
        for host in &hosts {
            reaches_level(host, LEVEL).await;
        }
        let last = hosts[0].note(1).await.unwrap();
        for host in &hosts {
            host.reaches(last).await;
            host.assert_agrees_with(&hosts[0]).await;
            assert_eq!(host.cluster.read(invariants::violations), [""; 0]);
        }
        // Two hosts had these entries, so no leader may drop them.
        let proposals = |entry: &Entry| match &entry.payload {
            EntryPayload::Normal(batch) => batch.proposals.len() as u64,
            _ => 0,
        };
        assert!(last > log[..end - 10].iter().map(proposals).sum::<u64>());
        for host in hosts {
            host.off().await;
        }
    }
}
