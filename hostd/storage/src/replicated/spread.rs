//! Chooses the placement groups to move, so that each disk's share matches its size.
//!
//! Objects are hashed to groups, so all groups are about equally large. A move leaves its target
//! with a smaller share than its source had. The moves therefore come to an end.

use std::collections::BTreeMap;

use api::pools::replicated::COPIES;
use serde::Deserialize;

/// Limits the load on the disks, and the time for which the leader waits for the monitors.
const MOVES_MAX: usize = 8;
/// A move must improve on its source's share by this factor.
const GAIN_MIN: f64 = 1.01;

#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    /// The CRUSH bucket that may hold only one copy of a group.
    pub(super) domain: i32,
    /// Proportional to the size, and positive.
    pub(super) weight: f64,
    pub(super) used_percent: f64,
}

/// Places the copy that CRUSH assigns to one OSD on another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) struct Redirect {
    pub(super) from: i32,
    pub(super) to: i32,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Group {
    pub(super) pgid: String,
    /// The OSDs of its copies, with the redirects applied.
    up: Vec<i32>,
    #[serde(skip)]
    pub(super) redirects: Vec<Redirect>,
}

impl Group {
    /// The group after a move. `None` if the result would depend on the order of its redirects.
    fn moved(&self, source: i32, to: i32) -> Option<Self> {
        let mut redirects = self.redirects.clone();
        // A change of the CRUSH map can leave redirects that have no effect.
        redirects.retain(|it| self.up.contains(&it.to) && !self.up.contains(&it.from));
        let earlier = redirects.iter().position(|it| it.to == source);
        let from = earlier.map_or(source, |index| redirects.remove(index).from);
        if redirects.iter().any(|it| it.from == to) {
            return None;
        }
        if from != to {
            redirects.push(Redirect { from, to });
        }
        let replace = |osd: &i32| if *osd == source { to } else { *osd };
        Some(Self {
            pgid: self.pgid.clone(),
            up: self.up.iter().map(replace).collect(),
            redirects,
        })
    }
}

/// The groups to change, each by one copy. No move fills a disk beyond `used_max` percent, and
/// nothing moves unless all copies are on `disks`.
pub(super) fn moves(
    mut disks: BTreeMap<i32, Disk>,
    mut groups: Vec<Group>,
    used_max: f64,
) -> Vec<Group> {
    let is_complete =
        |it: &Group| it.up.len() == COPIES && it.up.iter().all(|osd| disks.contains_key(osd));
    if !groups.iter().all(is_complete) {
        return Vec::new();
    }
    let used: f64 = disks.values().map(|it| it.used_percent * it.weight).sum();
    let copy_size = used / (groups.len() * COPIES).max(1) as f64;
    let used_after = |disk: &Disk| disk.used_percent + copy_size / disk.weight;
    let mut moved = Vec::new();
    while moved.len() < MOVES_MAX {
        let has_room = |disk: &Disk| used_after(disk) <= used_max;
        let Some((group, target)) = next_move(&disks, &groups, &moved, has_room) else {
            break;
        };
        if let Some(disk) = disks.get_mut(&target) {
            disk.used_percent = used_after(disk);
        }
        groups.retain(|it| it.pgid != group.pgid);
        moved.push(group);
    }
    moved
}

/// Relieves the fullest disk that can be relieved. Returns the changed group and its new OSD.
fn next_move(
    disks: &BTreeMap<i32, Disk>,
    groups: &[Group],
    moved: &[Group],
    has_room: impl Fn(&Disk) -> bool,
) -> Option<(Group, i32)> {
    let mut counts = BTreeMap::<i32, f64>::new();
    for osd in groups.iter().chain(moved).flat_map(|it| &it.up) {
        *counts.entry(*osd).or_default() += 1.0;
    }
    let shares = |added: f64| {
        let mut shares: Vec<(i32, f64)> = Vec::new();
        for (osd, disk) in disks {
            let count = counts.get(osd).copied().unwrap_or(0.0);
            shares.push((*osd, (count + added) / disk.weight));
        }
        shares.sort_by(|a, b| a.1.total_cmp(&b.1));
        shares
    };
    let mut targets = shares(1.0);
    targets.retain(|it| has_room(&disks[&it.0]));
    for (source, share) in shares(0.0).into_iter().rev() {
        let held: Vec<&Group> = groups.iter().filter(|it| it.up.contains(&source)).collect();
        for &(target, _) in targets.iter().take_while(|it| it.1 * GAIN_MIN < share) {
            let conflicts =
                |osd: &i32| *osd != source && disks[osd].domain == disks[&target].domain;
            let mut allowed = held.iter().filter(|it| !it.up.iter().any(conflicts));
            if let Some(group) = allowed.find_map(|it| it.moved(source, target)) {
                return Some((group, target));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Empty disks with these domains and weights.
    fn disks(layout: &[(i32, u8)]) -> BTreeMap<i32, Disk> {
        let disk = |&(domain, weight): &(i32, u8)| Disk {
            domain,
            weight: f64::from(weight),
            used_percent: 0.0,
        };
        (0..).zip(layout.iter().map(disk)).collect()
    }

    /// 32 groups on the first three disks.
    fn groups() -> Vec<Group> {
        let group = |index: u32| Group {
            pgid: format!("1.{index:x}"),
            up: vec![0, 1, 2],
            redirects: Vec::new(),
        };
        (0..32).map(group).collect()
    }

    /// The number of groups on each disk once nothing moves any more.
    fn balanced(layout: &[(i32, u8)]) -> Vec<usize> {
        let (disks, mut groups) = (disks(layout), groups());
        for _ in 0..20 {
            for group in moves(disks.clone(), groups.clone(), 80.0) {
                let [a, b, c] = [0_usize, 1, 2].map(|copy| disks[&group.up[copy]].domain);
                assert!(a != b && b != c && a != c, "{group:?}");
                groups.retain(|it| it.pgid != group.pgid);
                groups.push(group);
            }
        }
        assert!(moves(disks.clone(), groups.clone(), 80.0).is_empty());
        let count = |osd: &i32| groups.iter().filter(|it| it.up.contains(osd)).count();
        disks.keys().map(count).collect()
    }

    #[test]
    fn three_unequal_hosts_are_each_balanced_by_disk_size() {
        let layout = [(0, 1), (1, 1), (2, 1), (1, 1), (2, 3)];
        assert_eq!(balanced(&layout), [32, 16, 8, 16, 24]);
    }

    #[test]
    fn a_fourth_host_takes_its_share() {
        assert_eq!(balanced(&[(0, 1), (1, 1), (2, 1), (3, 1)]), [24; 4]);
    }

    #[test]
    fn the_moves_of_one_pass_together_do_not_overfill_a_disk() {
        let mut disks = disks(&[(0, 1), (1, 1), (2, 1), (2, 1)]);
        for disk in disks.values_mut() {
            disk.used_percent = 72.0;
        }
        // Each copy takes 3 % of a disk.
        assert_eq!(moves(disks, groups(), 80.0).len(), 2);
    }

    #[test]
    fn nothing_moves_while_a_copy_is_on_a_disk_that_is_out_of_service() {
        let mut disks = disks(&[(0, 1), (1, 1), (2, 1), (2, 1)]);
        disks.remove(&0);
        assert!(moves(disks, groups(), 80.0).is_empty());
    }

    #[test]
    fn a_second_move_replaces_or_removes_the_redirect() {
        let group = groups()[0].moved(2, 3).unwrap();
        assert_eq!(
            group.moved(3, 4).unwrap().redirects,
            [Redirect { from: 2, to: 4 }]
        );
        assert!(group.moved(3, 2).unwrap().redirects.is_empty());
        assert!(group.moved(1, 2).is_none());
    }
}
