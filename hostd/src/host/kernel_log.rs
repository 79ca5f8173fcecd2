//! Copies the kernel's warnings into the host log, and remembers the last serious one.
//!
//! Linux's `Documentation/ABI/testing/dev-kmsg` describes the device. A new reader starts at the
//! oldest record, so a restarted daemon, whose log is empty, gets the earlier warnings again.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::health::KernelMessage;
use api::units::Millis;
use rustix::time::{ClockId, clock_gettime};
use tracing::{Level, warn};

use super::Roots;
use super::logs::Ring;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A read with a smaller buffer than the record fails. No kernel has records above this size.
const RECORD_LEN_MAX: usize = 8192;
/// Bounds one pass over the device while the kernel keeps writing.
const RECORDS_MAX: usize = 100_000;
const SYSLOG_ERROR: u32 = 3;
const SYSLOG_WARNING: u32 = 4;
/// The rate limit: a burst that holds a few stack traces, and then one line per interval.
const BURST: u32 = 300;
const LINE_INTERVAL: Duration = Duration::from_secs(6);
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);
const SUMMARY_CHARS_MAX: usize = 200;

/// Parts of the messages that raise an alert. The log level is no guide: healthy servers log
/// firmware errors at every boot, and a machine check is announced at the level `info`.
const SERIOUS: [&str; 17] = [
    "[Hardware Error]",
    " CE memory ",
    " UE memory ",
    " CE on ",
    " UE on ",
    "I/O error, dev sd",
    "I/O error, dev nvme",
    "I/O error, dev vd",
    "I/O error, dev mmcblk",
    "critical medium error",
    "EXT4-fs error",
    "DMAR: [DMA ",
    "AMD-Vi: Event logged",
    "Out of memory: Killed process",
    "nf_conntrack: table full",
    "BUG: soft lockup",
    "Oops: ",
];

static SUMMARY: Mutex<Summary> = Mutex::new(Summary::EMPTY);

/// What the kernel has logged, including the lines that the rate limit dropped.
#[derive(Debug, Clone)]
pub(crate) struct Summary {
    /// Lines of the level `warning` or worse.
    pub(crate) warnings: u64,
    pub(crate) last_serious: Option<KernelMessage>,
}

impl Summary {
    const EMPTY: Self = Self {
        warnings: 0,
        last_serious: None,
    };
}

/// Empty unless this process [follows](follow) the kernel's log.
pub(crate) fn summary() -> Summary {
    shared_summary().clone()
}

fn shared_summary() -> MutexGuard<'static, Summary> {
    SUMMARY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread that runs until the process exits.
///
/// The lines bypass `tracing`, which would copy them to standard error. There they would displace
/// the daemon's own last words, which init shows after a crash.
pub(crate) fn follow(roots: &Roots, log: Ring) {
    let roots = roots.clone();
    let thread = std::thread::Builder::new().name("kernel-log".to_owned());
    let started = thread.spawn(move || {
        if let Err(error) = copy(&roots, log) {
            warn!(%error, "could not read /dev/kmsg; kernel warnings are not logged");
        }
    });
    if let Err(error) = started {
        warn!(%error, "could not start the thread that logs kernel warnings");
    }
}

fn copy(roots: &Roots, log: Ring) -> io::Result<()> {
    let (mut device, mut follower) = (open(roots)?, Follower::new(log));
    // Only the first pass reads old records. Later, the kernel's timestamps drift from the clock.
    let mut started = Some(uptime());
    loop {
        drain(&mut device, &mut |record| {
            let age = started.map_or(Duration::ZERO, |it| it.saturating_sub(record.uptime));
            follower.accept(record, age);
        })?;
        started = None;
        follower.report_dropped(uptime());
        *shared_summary() = follower.summary.clone();
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The whole buffer, with all levels.
pub(crate) fn dump(roots: &Roots) -> io::Result<String> {
    let mut text = String::new();
    drain(&mut open(roots)?, &mut |record| {
        text += &format!("<{}>{record}\n", record.level);
    })?;
    Ok(text)
}

/// Follows the log from its oldest record. Opens the device at the first use.
#[derive(Default)]
pub(super) struct Reader(Option<File>);

impl Reader {
    /// Passes on the kernel's own messages since the last call.
    pub(super) fn read(&mut self, accept: &mut dyn FnMut(&str)) -> io::Result<()> {
        let device = self.0.take().map_or_else(|| open(&Roots::default()), Ok)?;
        drain(self.0.insert(device), &mut |record| {
            if record.is_from_kernel {
                accept(record.text);
            }
        })
    }
}

/// Limits a kernel message to what fits an alert.
pub(super) fn shortened(text: &str) -> String {
    let printable = text.chars().filter(|it| !it.is_control());
    printable.take(SUMMARY_CHARS_MAX).collect()
}

fn open(roots: &Roots) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NONBLOCK);
    options.open(roots.dev.join("kmsg"))
}

fn uptime() -> Duration {
    Duration::from_secs(clock_gettime(ClockId::Monotonic).tv_sec.cast_unsigned())
}

/// Reads the available records. Each read returns one.
fn drain(device: &mut dyn Read, accept: &mut dyn FnMut(&Record<'_>)) -> io::Result<()> {
    let mut buffer = [0; RECORD_LEN_MAX];
    for _ in 0..RECORDS_MAX {
        let length = match device.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => length,
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock => break,
                // After EPIPE, reading continues at the oldest record that was not overwritten.
                ErrorKind::BrokenPipe | ErrorKind::Interrupted => continue,
                _ => return Err(error),
            },
        };
        if let Some(record) = Record::parse(&String::from_utf8_lossy(&buffer[..length])) {
            accept(&record);
        }
    }
    Ok(())
}

struct Record<'a> {
    level: u32,
    /// Programs such as init write to the log too, but cannot use the kernel's facility.
    is_from_kernel: bool,
    sequence: u64,
    uptime: Duration,
    /// The kernel has escaped all unprintable bytes.
    text: &'a str,
}

impl<'a> Record<'a> {
    /// Parses `priority,sequence,microseconds,…;text`. Further lines describe the device.
    fn parse(record: &'a str) -> Option<Self> {
        let (fields, text) = record.lines().next()?.split_once(';')?;
        let mut fields = fields.split(',');
        let priority: u32 = fields.next()?.parse().ok()?;
        Some(Self {
            level: priority & 7,
            is_from_kernel: priority < 8,
            sequence: fields.next()?.parse().ok()?,
            uptime: Duration::from_micros(fields.next()?.parse().ok()?),
            text,
        })
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{:.6}] {}", self.uptime.as_secs_f64(), self.text)
    }
}

struct Follower {
    log: Ring,
    summary: Summary,
    next_sequence: Option<u64>,
    /// The uptime at which the whole burst is available again.
    refilled_at: Duration,
    dropped: u64,
    next_notice: Duration,
}

impl Follower {
    fn new(log: Ring) -> Self {
        Self {
            log,
            summary: Summary::EMPTY,
            next_sequence: None,
            refilled_at: Duration::ZERO,
            dropped: 0,
            next_notice: Duration::ZERO,
        }
    }

    fn accept(&mut self, record: &Record<'_>, age: Duration) {
        let expected = self.next_sequence.replace(record.sequence + 1);
        self.dropped += expected.map_or(0, |it| record.sequence.saturating_sub(it));
        let is_serious = record.is_from_kernel && SERIOUS.iter().any(|it| record.text.contains(it));
        if is_serious {
            self.summary.last_serious = Some(KernelMessage {
                at: Millis(Millis::now().0.saturating_sub(age.as_secs() * 1000)),
                message: shortened(record.text),
            });
        } else if record.level > SYSLOG_WARNING {
            return;
        }
        self.summary.warnings += 1;
        let refilled_at = self.refilled_at.max(record.uptime) + LINE_INTERVAL;
        if refilled_at > record.uptime + LINE_INTERVAL * BURST {
            self.dropped += 1;
            return;
        }
        self.refilled_at = refilled_at;
        let level = match record.level {
            ..=SYSLOG_ERROR => Level::ERROR,
            _ => Level::WARN,
        };
        self.log.push(level, format!("kernel: {record}"));
    }

    fn report_dropped(&mut self, uptime: Duration) {
        if self.dropped > 0 && uptime >= self.next_notice {
            self.next_notice = uptime + NOTICE_INTERVAL;
            let count = std::mem::take(&mut self.dropped);
            let message = format!("kernel: {count} lines arrived too fast and were not logged");
            self.log.push(Level::WARN, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one result per read, as the device does.
    struct Device(std::vec::IntoIter<io::Result<String>>);

    impl Read for Device {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let next = self.0.next().ok_or(ErrorKind::WouldBlock)?;
            next?.as_bytes().read(buffer)
        }
    }

    fn read(follower: &mut Follower, results: Vec<io::Result<String>>) -> Vec<String> {
        let mut accept = |record: &Record<'_>| follower.accept(record, Duration::ZERO);
        drain(&mut Device(results.into_iter()), &mut accept).unwrap();
        follower.report_dropped(Duration::ZERO);
        let lines = follower.log.since(0, 1000).into_iter();
        lines
            .map(|it| format!("{} {}", it.level, it.message))
            .collect()
    }

    #[test]
    fn warnings_are_logged_and_only_the_kernel_can_raise_an_alert() {
        let mut follower = Follower::new(Ring::new(1000));
        let results = vec![
            Ok("6,1,100,-;eth0: link up\n".into()),
            Ok("4,2,1500000,-,caller=T1;a; b\n SUBSYSTEM=pci\n".into()),
            Err(ErrorKind::BrokenPipe.into()),
            Ok("6,7,2000000,-;mce: [Hardware Error]: logged\n".into()),
            Ok("not a record\n".into()),
            Ok("11,8,3000000,-;init: EXT4-fs error\n".into()),
        ];
        assert_eq!(
            read(&mut follower, results),
            [
                "warn kernel: [1.500000] a; b",
                "warn kernel: [2.000000] mce: [Hardware Error]: logged",
                "error kernel: [3.000000] init: EXT4-fs error",
                "warn kernel: 4 lines arrived too fast and were not logged",
            ]
        );
        let serious = follower.summary.last_serious.unwrap();
        assert_eq!(serious.message, "mce: [Hardware Error]: logged");
    }

    #[test]
    fn a_flood_is_limited_but_counted_and_hides_no_alert() {
        let mut follower = Follower::new(Ring::new(1000));
        let mut results: Vec<_> = (0..500).map(|n| Ok(format!("4,{n},0,-;noise\n"))).collect();
        results.push(Ok("3,500,0,-;I/O error, dev sda, sector 8\n".into()));
        results.push(Ok("4,501,6000000,-;later\n".into()));
        let lines = read(&mut follower, results);
        assert_eq!(lines.len(), 302);
        assert_eq!(lines[300], "warn kernel: [6.000000] later");
        assert!(lines[301].contains(" 201 lines"), "{}", lines[301]);
        assert_eq!(follower.summary.warnings, 502);
        assert!(follower.summary.last_serious.is_some());
    }
}
