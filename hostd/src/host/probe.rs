//! Reads all disks in parallel and with a deadline, so that one failing disk delays nothing else.
//!
//! A blocked read cannot be cancelled. Its thread stays with the disk and repeats the read until
//! the disk answers in time. Other probes skip that disk meanwhile.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};

use hostd_sys::lock;

use super::Roots;
use super::blocks::Block;

const DEADLINE: Duration = Duration::from_secs(10);

/// The disks that are being read, and their deadlines. Like the threads, this is per process.
static READS: Mutex<Vec<(Block, Instant)>> = Mutex::new(Vec::new());
/// The path and label of each disk that has ever missed a deadline.
static LATE: Mutex<BTreeSet<(PathBuf, String)>> = Mutex::new(BTreeSet::new());

/// The result of `read` for each disk, or `None` if the disk does not respond.
pub(crate) fn each<T: Send + 'static>(disks: &[Block], read: fn(&Block) -> T) -> Vec<Option<T>> {
    each_within(DEADLINE, disks, read)
}

/// The name and serial number of each disk that does not respond. Reads no disk.
pub fn unresponsive(roots: &Roots) -> Vec<String> {
    let mut disks = overdue();
    disks.retain(|disk| disk.path.starts_with(&roots.dev));
    let mut labels: Vec<_> = disks.iter().map(label).collect();
    labels.sort();
    labels.dedup();
    labels
}

/// Like [`unresponsive`], but also the disks that have since recovered, failed or vanished.
pub(crate) fn ever_unresponsive(roots: &Roots) -> Vec<String> {
    let late = lock(&LATE);
    let own = late.iter().filter(|(path, _)| path.starts_with(&roots.dev));
    own.map(|(_, label)| label.clone()).collect()
}

/// The devices that may be an installer medium or a seed. Virtual media can be slow but working.
pub(crate) fn possible_media(roots: &Roots) -> Vec<Block> {
    let mut blocks = super::blocks::all(roots);
    let overdue: Vec<PathBuf> = overdue().into_iter().map(|disk| disk.path).collect();
    blocks.retain(|it| it.removable || !overdue.contains(&roots.dev.join(disk_name(it))));
    blocks
}

/// The name of the whole disk, also for a partition.
pub(crate) fn disk_name(block: &Block) -> &String {
    block
        .partition
        .as_ref()
        .map_or(&block.name, |(_, disk)| disk)
}

pub(crate) fn label(disk: &Block) -> String {
    match disk.serial.as_str() {
        "" => disk.name.clone(),
        serial => format!("{} ({serial})", disk.name),
    }
}

fn overdue() -> Vec<Block> {
    let reads = lock(&READS);
    let late = reads.iter().filter(|(_, until)| *until <= Instant::now());
    late.map(|(disk, _)| disk.clone()).collect()
}

fn each_within<T: Send + 'static>(
    limit: Duration,
    disks: &[Block],
    read: fn(&Block) -> T,
) -> Vec<Option<T>> {
    let (skipped, until) = (overdue(), Instant::now() + limit);
    let start = |disk: &Block| {
        let (sender, answer) = mpsc::channel();
        if skipped.iter().all(|it| it.path != disk.path) {
            let entry = (disk.clone(), until);
            lock(&READS).push(entry.clone());
            std::thread::spawn(move || {
                let (mut due, mut result) = (until, read(&entry.0));
                while Instant::now() > due {
                    std::thread::sleep(limit / 2);
                    due = Instant::now() + limit;
                    result = read(&entry.0);
                }
                lock(&READS).retain(|other| *other != entry);
                sender.send(result).is_ok()
            });
        }
        answer
    };
    let answers: Vec<_> = disks.iter().map(start).collect();
    let left = || until.saturating_duration_since(Instant::now());
    let receive = |(disk, answer): (&Block, &mpsc::Receiver<T>)| {
        let result = answer.recv_timeout(left()).ok();
        if result.is_none() {
            lock(&LATE).insert((disk.path.clone(), label(disk)));
        }
        result
    };
    disks.iter().zip(&answers).map(receive).collect()
}

#[cfg(test)]
mod tests;
