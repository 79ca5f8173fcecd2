//! The table and the status line of dm-multipath, and the steps from a status to a set of paths.

use std::collections::BTreeMap;
use std::str::SplitWhitespace;

use super::path::LunPath;

/// What the kernel reports of a map.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Status {
    pub(super) sectors: u64,
    /// The priority groups: each path's number, and whether the path is active.
    groups: Vec<Vec<(String, bool)>>,
}

/// A change to a map.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Fail(String),
    Reinstate(String),
    /// Loads this table, in which all paths are active and the first group is in use.
    Reload(String),
}

fn count(words: &mut SplitWhitespace<'_>) -> Option<usize> {
    words.next()?.parse().ok()
}

fn skip(words: &mut SplitWhitespace<'_>, count: usize) -> Option<()> {
    (words.take(count).count() == count).then_some(())
}

/// Skips a count and that many words.
fn skip_list(words: &mut SplitWhitespace<'_>) -> Option<()> {
    let length = count(words)?;
    skip(words, length)
}

impl Status {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let (range, rest) = line.split_once(" multipath ")?;
        let sectors = range.rsplit(' ').next()?.parse().ok()?;
        let words = &mut rest.split_whitespace();
        // The features, and the hardware handler.
        skip_list(words)?;
        skip_list(words)?;
        let (group_count, _next_group) = (count(words)?, count(words)?);
        let mut groups = Vec::new();
        for _ in 0..group_count {
            // The group's state, and that of its selector.
            words.next()?;
            skip_list(words)?;
            let (path_count, selector_words) = (count(words)?, count(words)?);
            let mut paths = Vec::new();
            for _ in 0..path_count {
                paths.push((words.next()?.to_owned(), words.next()? == "A"));
                // The number of failures comes first.
                skip(words, 1 + selector_words)?;
            }
            groups.push(paths);
        }
        Some(Self { sectors, groups })
    }

    /// Whether a path is active; `None` if the table lacks it.
    pub(super) fn state(&self, path: &LunPath) -> Option<bool> {
        let mut paths = self.groups.iter().flatten();
        paths.find(|it| it.0 == path.number).map(|it| it.1)
    }

    /// The steps after which exactly the `usable` paths are active. Without `may_reload`, paths
    /// that the table lacks stay unused.
    pub(super) fn plan(&self, usable: &[LunPath], may_reload: bool) -> Vec<Action> {
        let is_usable = |number: &str| usable.iter().any(|it| it.number == number);
        let paths = self.groups.iter().flatten();
        let lost = paths.filter(|it| it.1 && !is_usable(&it.0));
        let mut actions: Vec<_> = lost.map(|it| Action::Fail(it.0.clone())).collect();

        let returned = usable.iter().filter(|it| self.state(it) == Some(false));
        let returned: Vec<_> = returned.map(|it| it.number.clone()).collect();
        let mut loaded: Vec<Vec<&str>> = Vec::new();
        for group in &self.groups {
            let numbers = group.iter().map(|it| it.0.as_str());
            let mut numbers: Vec<_> = numbers.filter(|it| is_usable(it)).collect();
            numbers.sort_unstable();
            loaded.extend((!numbers.is_empty()).then_some(numbers));
        }
        let is_outdated = loaded != groups(usable)
            || sectors(usable) > self.sectors
            // The kernel does not return to a better group by itself.
            || (self.groups.len() > 1 && !returned.is_empty());
        if may_reload && is_outdated {
            actions.push(Action::Reload(text(usable)));
        } else {
            actions.extend(returned.into_iter().map(Action::Reinstate));
        }
        actions
    }
}

/// The size that all paths have.
fn sectors(paths: &[LunPath]) -> u64 {
    paths.iter().map(|it| it.sectors).min().unwrap_or(0)
}

/// The numbers of the paths by priority.
fn groups(paths: &[LunPath]) -> Vec<Vec<&str>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for path in paths {
        let group = groups.entry(path.priority).or_default();
        group.push(path.number.as_str());
        group.sort_unstable();
    }
    groups.into_values().collect()
}

/// The table for one or more paths.
pub(super) fn text(paths: &[LunPath]) -> String {
    let handler = match paths.iter().any(|it| it.has_alua) {
        true => "1 alua",
        false => "0",
    };
    // A namespace with native multipath has no request queue.
    let features = match paths.iter().any(|it| it.is_nvme) {
        true => "3 queue_if_no_path queue_mode bio",
        false => "1 queue_if_no_path",
    };
    let (sectors, groups) = (sectors(paths), groups(paths));
    let mut table = format!(
        "0 {sectors} multipath {features} {handler} {} 1",
        groups.len()
    );
    for group in groups {
        table += &format!(" service-time 0 {} 1 {} 1", group.len(), group.join(" 1 "));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::super::path::Priority::{NonOptimized, Optimized};
    use super::Action::{Fail, Reinstate, Reload};
    use super::*;

    const ONE_GROUP: &str = "0 2048 multipath 2 0 0 0 1 1 A 0 2 2 8:16 A 0 0 1 8:32 F 3 0 1 \n";
    const TWO_GROUPS: &str =
        "0 2048 multipath 2 0 0 0 2 2 E 0 1 2 8:16 F 1 0 1 A 0 1 2 8:32 A 0 4096 1";

    fn paths<const N: usize>(numbers: [&str; N]) -> [LunPath; N] {
        numbers.map(|it| LunPath::example(it, Optimized))
    }

    fn alua(best: &str, other: &str) -> [LunPath; 2] {
        [(other, NonOptimized), (best, Optimized)].map(|it| LunPath::example(it.0, it.1))
    }

    #[test]
    fn a_table_has_one_group_for_each_priority() {
        assert_eq!(
            text(&paths(["8:32", "8:16"])),
            "0 2048 multipath 1 queue_if_no_path 0 1 1 service-time 0 2 1 8:16 1 8:32 1"
        );
        assert_eq!(
            text(&alua("8:32", "8:16")),
            "0 2048 multipath 1 queue_if_no_path 1 alua 2 1 \
             service-time 0 1 1 8:32 1 service-time 0 1 1 8:16 1"
        );
    }

    #[test]
    fn the_table_of_a_namespace_is_bio_based() {
        let mut namespace = paths(["259:1"]);
        namespace[0].is_nvme = true;
        assert_eq!(
            text(&namespace),
            "0 2048 multipath 3 queue_if_no_path queue_mode bio 0 1 1 service-time 0 1 1 259:1 1"
        );
    }

    #[test]
    fn a_status_gives_the_state_of_each_path() {
        let all = paths(["8:16", "8:32", "8:48"]);
        let states = |line: &str| {
            let status = Status::parse(line).unwrap();
            assert_eq!(status.sectors, 2048);
            all.each_ref().map(|it| status.state(it))
        };
        assert_eq!(states(ONE_GROUP), [Some(true), Some(false), None]);
        assert_eq!(states(TWO_GROUPS), [Some(false), Some(true), None]);
        for line in ["", "0 2048 linear", &ONE_GROUP[..55]] {
            assert_eq!(Status::parse(line), None, "{line}");
        }
    }

    #[test]
    fn paths_are_failed_and_reinstated_without_a_reload() {
        let status = Status::parse(ONE_GROUP).unwrap();
        assert!(status.plan(&paths(["8:16"]), true).is_empty());
        assert_eq!(status.plan(&[], true), [Fail("8:16".into())]);
        assert_eq!(
            status.plan(&paths(["8:32"]), true),
            [Fail("8:16".into()), Reinstate("8:32".into())]
        );
    }

    #[test]
    fn a_new_path_a_larger_lun_and_other_priorities_need_a_reload() {
        let status = Status::parse(ONE_GROUP).unwrap();
        let mut grown = paths(["8:16"]);
        grown[0].sectors = 4096;
        let (added, ranked) = (paths(["8:16", "8:48"]), alua("8:32", "8:16"));
        for usable in [&grown[..], &added[..], &ranked[..]] {
            assert_eq!(status.plan(usable, true), [Reload(text(usable))]);
        }
        assert!(status.plan(&added, false).is_empty());
    }

    #[test]
    fn a_better_group_is_used_again_when_it_returns() {
        let (status, usable) = (Status::parse(TWO_GROUPS).unwrap(), alua("8:16", "8:32"));
        assert!(status.plan(&usable[..1], true).is_empty());
        assert_eq!(status.plan(&usable, true), [Reload(text(&usable))]);
        assert_eq!(status.plan(&usable, false), [Reinstate("8:16".into())]);
    }
}
