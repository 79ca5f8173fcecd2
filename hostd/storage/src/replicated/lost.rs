//! Marks the OSDs of a lost host down, without waiting for Ceph's heartbeat grace of 20 seconds.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use std::{io, thread};

use api::ids::{HostId, PoolDiskId};
use hostd_state::records::pools::replicated::{Desired, MONITOR_PORT};
use serde_json::{Value, json};
use tracing::warn;

use super::status::OsdMap;
use super::{CephEngine, EngineError};

/// Long enough for one repeated SYN.
const CONNECT_LIMIT: Duration = Duration::from_secs(2);

/// Whether a connection attempt shows that the host is gone. A kernel accepts or refuses it even if
/// the host is overloaded or its daemons hang.
fn shows_loss(attempt: &io::Result<TcpStream>) -> bool {
    use io::ErrorKind::{HostUnreachable, TimedOut};
    (attempt.as_ref()).is_err_and(|it| matches!(it.kind(), TimedOut | HostUnreachable))
}

/// The command for those of `disks` that Ceph still counts on.
///
/// It must not say `definitely_dead`. A host that is only cut off can serve reads until its read
/// leases expire, and Ceph would then not wait for that.
fn command(map: &OsdMap, disks: &[PoolDiskId]) -> Option<Value> {
    let osds = map.osds.iter();
    let osds = osds.filter(|it| it.is_up() && disks.contains(&it.uuid));
    let ids: Vec<_> = osds.map(|it| it.osd.to_string()).collect();
    (!ids.is_empty()).then(|| json!({"prefix": "osd down", "ids": ids}))
}

impl CephEngine {
    pub(super) fn mark_lost(
        &self,
        desired: &Desired,
        suspects: &[HostId],
    ) -> Result<Vec<HostId>, EngineError> {
        let layout = &desired.layout;
        let probe = |host: HostId| {
            let address = SocketAddr::new(*layout.addresses.get(&host)?, MONITOR_PORT);
            shows_loss(&TcpStream::connect_timeout(&address, CONNECT_LIMIT)).then_some(host)
        };
        let lost: Vec<HostId> = thread::scope(|scope| {
            let probes = suspects.iter().map(|it| scope.spawn(move || probe(*it)));
            let probes: Vec<_> = probes.collect();
            probes
                .into_iter()
                .filter_map(|it| it.join().ok()?)
                .collect()
        });
        if lost.is_empty() {
            return Ok(lost);
        }
        // The coordinator's session may be waiting for the lost host's monitor or manager.
        self.write_config(desired)?;
        let mut session = self.admin()?;
        let map: OsdMap = session.ask(json!({"prefix": "osd dump"}))?;
        let disks = layout.disks.iter().filter(|it| lost.contains(&it.host));
        let disks: Vec<_> = disks.map(|it| it.id).collect();
        if let Some(command) = command(&map, &disks) {
            session.tell(command, &[])?;
            warn!(hosts = ?lost, "marked the disks of unreachable hosts down");
        }
        Ok(lost)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_host_whose_kernel_answers_is_not_lost() {
        use io::ErrorKind::*;
        // Nothing accepts this connection, as on a host whose monitor hangs.
        let hung = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!shows_loss(&TcpStream::connect(hung.local_addr().unwrap())));
        let kinds = [
            ConnectionRefused,
            NetworkUnreachable,
            HostUnreachable,
            TimedOut,
        ];
        let found = kinds.map(|kind| shows_loss(&Err(kind.into())));
        assert_eq!(found, [false, false, true, true]);
    }

    #[test]
    fn only_running_disks_are_marked_down_and_never_as_dead() {
        let disks = [(); 3].map(|()| PoolDiskId::mint());
        let osd = |osd: usize, up: u8| json!({"osd": osd, "uuid": disks[osd], "up": up, "in": 1, "state": []});
        let osds = [osd(0, 1), osd(1, 1), osd(2, 0)];
        let map = json!({"full_ratio": 0.9, "backfillfull_ratio": 0.8, "osds": osds, "pools": []});
        let map: OsdMap = serde_json::from_value(map).unwrap();
        let expected = json!({"prefix": "osd down", "ids": ["1"]});
        assert_eq!(command(&map, &disks[1..]), Some(expected));
        assert_eq!(command(&map, &disks[2..]), None);
    }
}
