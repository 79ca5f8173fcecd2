//! Decides when frames that anti-spoofing drops become a VM's condition, and words it.
//!
//! The guest controls the frames, so a reported finding stays until it has not recurred for an
//! hour. A guest can therefore cause at most two reports per hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, NetworkId, VmId};
use api::security_groups::NicSecurity;
use api::vms::Nic;

use crate::records::vms::{DropReason, NicDrops};
use crate::records::{Fault, Feature, Reason, State, VmRecord, VmReport};

/// Longer than the longest interval between router advertisements (RFC 4861 §6.2.1).
const LINGER: Duration = Duration::from_secs(60 * 60);
/// A booting guest may try its previous address, so a wrong IP address must persist this long.
const ADDRESS_PERSISTS: Duration = Duration::from_secs(120);
/// A longer pause ends a streak of drops.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// What a host remembers of the drops of its VMs.
#[derive(Debug, Default)]
pub struct DropLog(BTreeMap<VmId, BTreeMap<NicDrops, Streak>>);

#[derive(Debug)]
struct Streak {
    first: Duration,
    last: Duration,
    /// A change of the NIC's settings may be the remedy, so it ends the streak.
    settings: (NetworkId, NicSecurity),
}

impl Streak {
    fn new(nic: &Nic, now: Duration) -> Self {
        Self {
            first: now,
            last: now,
            settings: (nic.network, nic.security.clone()),
        }
    }

    fn is_valid(&self, nic: &Nic, now: Duration) -> bool {
        let (network, security) = &self.settings;
        (network, security) == (&nic.network, &nic.security) && now < self.last + LINGER
    }
}

impl DropLog {
    /// Notes the drops that `host` has `seen` since the previous call, and returns the reports that
    /// the state lacks, each with its VM and generation. `now` is the time on a monotonic clock.
    pub fn reports(
        &mut self,
        state: &State,
        host: HostId,
        seen: &BTreeSet<NicDrops>,
        now: Duration,
    ) -> Vec<(VmId, u64, VmReport)> {
        let (mut known, mut reports) = (std::mem::take(&mut self.0), Vec::new());
        let is_watched = |vm: &&VmRecord| {
            vm.host == host && vm.accepts_incidents() && state.has(Feature::DroppedFrames)
        };
        for vm in state.vms().filter(is_watched) {
            let recorded = vm.dropped_frames.as_ref().map(|it| &it.drops);
            let mut streaks = known.remove(&vm.id).unwrap_or_else(|| {
                // The finding survives a migration, a reboot and a restart of the daemon.
                let streak = |it: &NicDrops| Some(Streak::new(vm.guarded_nic(it)?, now));
                let mut streaks = BTreeMap::new();
                streaks.extend(recorded.cloned().zip(recorded.and_then(streak)));
                streaks
            });
            streaks.retain(|drops, streak| {
                (vm.guarded_nic(drops)).is_some_and(|nic| streak.is_valid(nic, now))
            });
            let kept = recorded.filter(|it| streaks.contains_key(it));
            let current = note(vm, &mut streaks, seen, now);
            let finding = kept.cloned().or(current);
            if finding.as_ref() != recorded {
                let report = finding.map_or(VmReport::FramesPass, VmReport::FramesDropped);
                reports.push((vm.id, vm.generation, report));
            }
            self.0.insert(vm.id, streaks);
        }
        reports
    }
}

/// Extends the streaks, and returns the first current one that is worth a report.
fn note(
    vm: &VmRecord,
    streaks: &mut BTreeMap<NicDrops, Streak>,
    seen: &BTreeSet<NicDrops>,
    now: Duration,
) -> Option<NicDrops> {
    let mut finding = None;
    for drops in seen {
        let Some(nic) = vm.guarded_nic(drops) else {
            continue;
        };
        let streak = (streaks.entry(drops.clone())).or_insert_with(|| Streak::new(nic, now));
        if now > streak.last + PAUSE_MAX {
            streak.first = now;
        }
        streak.last = now;
        if drops.reason != DropReason::IpAddress || now >= streak.first + ADDRESS_PERSISTS {
            finding = finding.or(Some(drops));
        }
    }
    finding.cloned()
}

impl VmRecord {
    /// The NIC that `drops` names, if it has anti-spoofing.
    pub(crate) fn guarded_nic(&self, drops: &NicDrops) -> Option<&Nic> {
        (self.nics.iter()).find(|it| it.mac == drops.mac && it.security.anti_spoofing)
    }
}

/// The condition of a VM whose frames are dropped.
pub(crate) fn condition(state: &State, vm: &VmRecord) -> Option<Condition> {
    let dropped = vm.dropped_frames.as_ref()?;
    let NicDrops { mac, reason } = &dropped.drops;
    let frames = match reason {
        DropReason::MacAddress => {
            "frames with another source MAC address, as from a bond, a bridge or a virtual router"
        }
        DropReason::DhcpReply => "the replies of a DHCP server or relay",
        DropReason::RouterAdvertisement => "IPv6 router advertisements or redirects",
        DropReason::DoubleTag => "frames with two VLAN tags",
        DropReason::Storage => "connections to a storage server of the cluster",
        DropReason::IpAddress => {
            "packets whose source IP address is undeclared or belongs to others"
        }
    };
    let remedy = match reason {
        DropReason::IpAddress => Reason::AddressDropped,
        _ => Reason::FramesDropped,
    };
    let cause = format!("on NIC {mac}, anti-spoofing drops {frames}");
    let fault = Fault {
        code: FaultCode::AntiSpoofingDrops,
        ..Fault::from(remedy.refusal_with(state, cause, &[vm.name.as_str(), mac]))
    };
    Some(fault.condition(dropped.since))
}
