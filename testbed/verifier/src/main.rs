//! A small guest that verifies its memory and its synced writes. `testbed::verifier` drives it.
//!
//! It boots by PVH, has about 4 MiB of RAM in use, and halts whenever it waits. The kernel argument
//! `ip=ADDRESS` starts a TCP server that takes the same requests as the serial port, and
//! `memory=MIB` declares another size of RAM than 64 MiB. With `tickless`, the guest's clock
//! stops, and it runs only to answer requests.
//!
//! | Request | Effect | Reply |
//! |---|---|---|
//! | `status` | | see [`link::Status`] |
//! | `journal DISK MS` | writes memory and the [`journal`] every `MS` | the inherited record |
//! | `lockstep MS` | the same on all disks in turn | each disk's inherited record |
//! | `hold DISK SECTOR COUNT STAMP MS` | see [`Hold`] | |
//! | `pause` | ends all of these | |
//! | `release` | ends `hold` and flushes; fails unless the whole range is written | |
//! | `mark SECTOR` | at shutdown, stamps this sector with its disk's last record number | |
//! | `ignore-button` | this boot ignores the power button | |
//! | `verify` | checks all memory and the journal | |
//! | `write DISK SECTOR COUNT STAMP` | writes and flushes | |
//! | `read DISK SECTOR COUNT` | | the stamp, or 0 if blank |
//! | `discard DISK SECTOR COUNT` | | |
//! | `size DISK` | | sectors |
//! | `ballast MIB` | fills further RAM | |
//! | `tpm HEX` | executes a TPM command | the response |

#![no_std]
#![no_main]

mod disk;
mod format;
mod journal;
mod link;
mod machine;
mod memory;
mod network;
mod tpm;
mod virtio;

use core::fmt::Write;
use core::ops::Range;

use heapless::Vec;
use smoltcp::iface::SocketStorage;
use virtio_drivers::transport::DeviceType;

use self::disk::Disk;
use self::journal::Journal;
use self::link::{Line, Link};
use self::machine::Interrupt;
use self::memory::Memory;
use self::network::Network;

/// Why a request has failed. Replies show its `Debug` form.
#[derive(Debug, Clone, Copy)]
pub enum Failure {
    Syntax,
    NoSuchDisk,
    /// The request and its first sector.
    Io(disk::Request, u64),
    /// This sector is damaged, or differs from the sectors before it.
    Sector(u64),
    Memory {
        address: u64,
    },
    Journal(format::Damage),
    Block {
        expected: u64,
        found: u64,
    },
    LastRecord {
        written: format::Record,
        found: format::Record,
    },
    NotHeld,
    Tpm,
}

/// Unflushed writes. The range is written once, and then its start at each interval, which collects
/// any error that the host has deferred. After an error, the whole range is written again.
struct Hold {
    disk: usize,
    range: Range<u64>,
    stamp: u64,
    pace: Pace,
}

/// When a job runs next.
struct Pace {
    interval_ms: u64,
    due_ms: u64,
}

struct Guest {
    link: Link,
    memory: Memory,
    disks: Vec<Disk, 8>,
    /// Each journal and the number of its disk.
    journals: Vec<(usize, Journal), 8>,
    journal_pace: Option<Pace>,
    hold: Option<Hold>,
    /// The sector of the request `mark`.
    mark: Option<u64>,
    ignores_button: bool,
}

fn main(cmdline: &str) -> ! {
    if let Some(mib) = cmdline.split(' ').find_map(|it| it.strip_prefix("memory=")) {
        machine::set_ram(mib.parse().expect("`memory=` is a number"));
    }
    if cmdline.split(' ').any(|it| it == "tickless") {
        machine::stop_timer();
    }
    let address = cmdline.split(' ').find_map(|it| it.strip_prefix("ip="));
    let network = address.map(|address| {
        static mut SOCKETS: [SocketStorage<'static>; 1] = [SocketStorage::EMPTY];
        let sockets = &raw mut SOCKETS;
        let nics = virtio::find(DeviceType::Network);
        let nic = *nics.first().expect("`ip=` needs a NIC");
        let address = address.parse().expect("`ip=` names an IPv4 address");
        // SAFETY: `main` runs once, so this is the only reference.
        Network::start(nic, address, unsafe { &mut *sockets })
    });
    let disks = virtio::find(DeviceType::Block);
    let mut guest = Guest {
        link: Link::new(network),
        memory: Memory::new(),
        disks: disks.into_iter().map(Disk::start).collect(),
        journals: Vec::new(),
        journal_pace: None,
        hold: None,
        mark: None,
        ignores_button: false,
    };
    while guest.ignores_button || Interrupt::PowerButton.count() == 0 {
        while let Some((channel, line)) = guest.link.next_request() {
            let (id, request) = line.split_once(' ').unwrap_or_default();
            let mut values = Line::new();
            let failure = guest.link.status.failure;
            let result = failure.map_or_else(|| guest.serve(request, &mut values), Err);
            let values = format_args!("{values}");
            guest.link.reply(channel, id, result.map(|()| values));
        }
        if !guest.run_jobs() {
            guest.link.wait();
        }
    }
    guest.write_marks().expect("the disks are writable");
    machine::power_off()
}

impl Guest {
    fn serve(&mut self, request: &str, reply: &mut Line) -> Result<(), Failure> {
        let (verb, arguments) = request.split_once(' ').unwrap_or((request, ""));
        if verb == "tpm" {
            return tpm::execute(&mut self.link, arguments, reply);
        }
        let numbers = arguments.split_whitespace().map(str::parse);
        let numbers: Result<Vec<u64, 8>, _> = numbers.take(8).collect();
        let numbers = numbers.map_err(|_| Failure::Syntax)?;
        let link = &mut self.link;
        let index = numbers.first().map_or(0, |it| *it as usize);
        let disk = self.disks.get_mut(index).ok_or(Failure::NoSuchDisk);
        let mut answer = |value: u64| write!(reply, "{value} ").expect("a reply fits");
        match (verb, &numbers[..]) {
            ("journal", &[_, interval_ms]) | ("lockstep", &[interval_ms]) => {
                if self.journals.is_empty() {
                    self.open_journals(match verb {
                        "journal" => index..index + 1,
                        _ => 0..self.disks.len(),
                    })?;
                }
                for (_, journal) in &self.journals {
                    answer(journal.inherited.boot);
                    answer(journal.inherited.number);
                }
                self.journal_pace = Some(Pace::every(interval_ms));
            }
            ("hold", &[_, sector, count, stamp, interval_ms]) => {
                disk?;
                link.status.is_held = false;
                self.hold = Some(Hold {
                    disk: index,
                    range: sector..sector + count,
                    stamp,
                    pace: Pace::every(interval_ms),
                });
            }
            ("pause", []) => (self.journal_pace, self.hold) = (None, None),
            ("release", []) => return self.release(),
            ("mark", &[sector]) => self.mark = Some(sector),
            ("ignore-button", []) => self.ignores_button = true,
            ("verify", []) => return self.verify(),
            ("write", &[_, sector, count, stamp]) => {
                let disk = disk?;
                disk.fill(link, sector..sector + count, stamp)?;
                disk.flush(link)?;
            }
            ("read", &[_, sector, count]) => answer(disk?.stamp(link, sector..sector + count)?),
            ("discard", &[_, sector, count]) => disk?.discard(link, sector..sector + count)?,
            ("size", [_]) => answer(disk?.sectors()),
            ("ballast", &[mib]) => self.memory.add_ballast(mib),
            _ => return Err(Failure::Syntax),
        }
        Ok(())
    }

    fn open_journals(&mut self, disks: Range<usize>) -> Result<(), Failure> {
        let journals = disks.map(|index| {
            let disk = self.disks.get_mut(index).ok_or(Failure::NoSuchDisk)?;
            Ok((index, Journal::open(disk, &mut self.link)?))
        });
        self.journals = journals.collect::<Result<_, Failure>>()?;
        Ok(())
    }

    /// Runs the jobs that are due, and returns whether there were any.
    fn run_jobs(&mut self) -> bool {
        let (link, mut has_run) = (&mut self.link, false);
        if let Some(pace) = &mut self.journal_pace
            && link.status.failure.is_none()
            && pace.is_due()
        {
            let mut result = self.memory.step();
            // After a crash between two disks, the later one catches up first.
            let lowest = self.journals.iter().map(|(_, it)| it.last.number).min();
            for (disk, journal) in &mut self.journals {
                if Some(journal.last.number) == lowest {
                    result = result.and_then(|()| journal.step(&mut self.disks[*disk], link));
                }
            }
            link.status.failure = result.err();
            pace.restart();
            has_run = true;
        }
        if let Some(hold) = &mut self.hold
            && hold.pace.is_due()
        {
            // The status counts the error, and the next run starts over.
            let _ = hold.write(&mut self.disks[hold.disk], link, false);
            hold.pace.restart();
            has_run = true;
        }
        has_run
    }

    fn release(&mut self) -> Result<(), Failure> {
        let is_held = self.link.status.is_held;
        let hold = self.hold.as_mut().filter(|_| is_held);
        let hold = hold.ok_or(Failure::NotHeld)?;
        hold.write(&mut self.disks[hold.disk], &mut self.link, true)?;
        self.hold = None;
        Ok(())
    }

    fn verify(&mut self) -> Result<(), Failure> {
        self.memory.verify()?;
        for (disk, journal) in &self.journals {
            journal.verify(&mut self.disks[*disk], &mut self.link)?;
        }
        Ok(())
    }

    fn write_marks(&mut self) -> Result<(), Failure> {
        let Some(sector) = self.mark else {
            return Ok(());
        };
        for (disk, journal) in &self.journals {
            let disk = &mut self.disks[*disk];
            disk.fill(&mut self.link, sector..sector + 1, journal.last.number)?;
            disk.flush(&mut self.link)?;
        }
        Ok(())
    }
}

impl Hold {
    /// The part of the range that is rewritten: 68 KiB, which spans two qcow2 clusters.
    const HEAD_SECTORS: u64 = 136;

    fn write(&self, disk: &mut Disk, link: &mut Link, flush: bool) -> Result<(), Failure> {
        let mut range = self.range.clone();
        if link.status.is_held {
            range.end = range.end.min(range.start + Self::HEAD_SECTORS);
        }
        let mut result = disk.fill(link, range, self.stamp);
        if flush {
            result = result.and_then(|()| disk.flush(link));
        }
        link.status.is_held = result.is_ok();
        link.status.errors += u64::from(result.is_err());
        result
    }
}

impl Pace {
    fn every(interval_ms: u64) -> Self {
        Self {
            interval_ms,
            due_ms: 0,
        }
    }

    fn is_due(&self) -> bool {
        machine::now_ms() >= self.due_ms
    }

    fn restart(&mut self) {
        self.due_ms = machine::now_ms() + self.interval_ms;
    }
}
