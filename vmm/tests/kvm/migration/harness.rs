//! VM processes with their system call filters, and a relay that can tamper with their streams.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::{FdFlags, fcntl_setfd};
use vmm::config::VmmConfig;
use vmm::control::{Answer, ExitReason, Operation};
use vmm::migration::{IncomingConfig, MigrationState, SendConfig, Stats};

use crate::guest::{Guest, PATIENCE, Spec, kvm, opened};

const CONFIG: &str = "LQX_TEST_MIGRATION_CONFIG";
const STREAMS: u8 = 3;

/// Names this test binary as an older release has built it.
pub const OLDER_VMM: &str = "LQX_TEST_OLDER_VMM";
/// A test that it has, and which therefore can become the VM process.
const OLDER_TEST: &str = "migration::the_framebuffer_is_tracked_like_ram";

thread_local! {
    static STARTS_OLDER: Cell<bool> = const { Cell::new(false) };
}

pub fn has_older_vmm() -> bool {
    let is_set = std::env::var_os(OLDER_VMM).is_some();
    if !is_set {
        eprintln!("SKIP: {OLDER_VMM} names no test binary");
    }
    is_set
}

/// Makes the processes that `work` starts those of the older release, if `is_older`.
pub fn with_older_vmm<T>(is_older: bool, work: impl FnOnce() -> T) -> T {
    STARTS_OLDER.set(is_older);
    let result = work();
    STARTS_OLDER.set(false);
    result
}

/// Called first by every test: becomes the VM process if the test was started as one.
pub fn ready() -> bool {
    if let Ok(config) = std::env::var(CONFIG) {
        vmm::run(VmmConfig::from_json(config.as_bytes()).unwrap());
        std::process::exit(0);
    }
    kvm().is_some()
}

pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

pub fn volume(bytes: u64) -> File {
    let file = tempfile::tempfile().unwrap();
    file.set_len(bytes).unwrap();
    file
}

pub fn is_locked(file: &File) -> bool {
    opened(file).try_lock().is_err()
}

pub fn options() -> SendConfig {
    SendConfig {
        streams: STREAMS,
        // An emulated host would throttle the guest in every test with a realistic target.
        downtime_ms: 10_000,
        bytes_per_second: None,
        mirror: Vec::new(),
    }
}

/// The sockets of the source and of the destination.
pub type Ends = (Vec<UnixStream>, Vec<UnixStream>);

pub fn direct() -> Ends {
    (0..STREAMS).map(|_| UnixStream::pair().unwrap()).unzip()
}

/// Passes each of the source's frames through `tamper`. Shortening a frame cuts its stream there.
pub fn relayed(tamper: impl Fn(&mut Vec<u8>) + Send + Sync + 'static) -> Ends {
    let ((source, near), (far, destination)) = (direct(), direct());
    let tamper = Arc::new(tamper);
    for (mut near, mut far) in near.into_iter().zip(far) {
        let (mut from, mut to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
        thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Both)
        });
        let tamper = Arc::clone(&tamper);
        thread::spawn(move || {
            let mut forward = || -> io::Result<bool> {
                let mut frame = vec![0; 24];
                near.read_exact(&mut frame)?;
                let length = 24 + u32::from_le_bytes(frame.as_chunks().0[1]) as usize;
                frame.resize(length, 0);
                near.read_exact(&mut frame[24..])?;
                tamper(&mut frame);
                far.write_all(&frame).map(|()| frame.len() == length)
            };
            while let Ok(true) = forward() {}
            far.shutdown(Shutdown::Write)
        });
    }
    (source, destination)
}

/// A machine in a process of its own, which is killed when this is dropped.
pub struct Process {
    pub guest: Guest,
    pub child: Killer,
}

pub struct Killer(Child);

impl Drop for Killer {
    fn drop(&mut self) {
        if let Some(status) = self
            .0
            .try_wait()
            .unwrap()
            .filter(|status| !status.success())
        {
            eprintln!("a VM process ended with {status}");
        }
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Deref for Process {
    type Target = Guest;

    fn deref(&self) -> &Guest {
        &self.guest
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Guest {
        &mut self.guest
    }
}

impl Process {
    /// Boots a machine with its disks locked, as the daemon does.
    pub fn boot(spec: Spec) -> Self {
        for disk in &spec.disks {
            File::from(vmm::fds::copy("a disk", disk.fd).unwrap())
                .lock()
                .unwrap();
        }
        Self::start(spec, None)
    }

    pub fn receive(spec: Spec, sockets: Vec<UnixStream>, shared_tpm: bool) -> Self {
        let socket_fds = sockets.into_iter().map(IntoRawFd::into_raw_fd).collect();
        Self::start(
            spec,
            Some(IncomingConfig {
                socket_fds,
                shared_tpm,
            }),
        )
    }

    fn start(spec: Spec, incoming: Option<IncomingConfig>) -> Self {
        // Another test's process must not inherit these descriptors.
        static SPAWNING: Mutex<()> = Mutex::new(());
        let mut child = None;
        let guest = Guest::start_with(kvm().unwrap(), spec, |mut config| {
            let _spawning = SPAWNING.lock().unwrap();
            config.incoming = incoming;
            let fds = config.fds_mut().into_iter();
            let fds: Vec<_> = fds
                .map(|fd| vmm::fds::take("a part", *fd).unwrap())
                .collect();
            fds.iter()
                .for_each(|fd| fcntl_setfd(fd, FdFlags::empty()).unwrap());
            let thread = thread::current();
            let (program, test) = match STARTS_OLDER.get() {
                true => (std::env::var_os(OLDER_VMM).unwrap().into(), OLDER_TEST),
                false => (std::env::current_exe().unwrap(), thread.name().unwrap()),
            };
            let mut command = Command::new(program);
            command.args(["--exact", test, "--nocapture"]);
            command.arg("--include-ignored");
            command.env(CONFIG, serde_json::to_string(&config).unwrap());
            child = Some(Killer(command.stdout(Stdio::null()).spawn().unwrap()));
            None
        });
        Self {
            guest,
            child: child.unwrap(),
        }
    }

    pub fn send(&mut self, sockets: Vec<UnixStream>, options: SendConfig) {
        let fds: Vec<_> = sockets.iter().map(AsFd::as_fd).collect();
        self.ask_with(Operation::Migrate(options), &fds).unwrap();
    }

    /// Starts a migration to a new process.
    pub fn send_to(&mut self, spec: Spec, (near, far): Ends, options: SendConfig) -> Self {
        let destination = Self::receive(spec, far, false);
        self.send(near, options);
        destination
    }

    pub fn migration(&mut self) -> MigrationState {
        match self.ask(Operation::MigrationStatus).unwrap() {
            Answer::Migration { migration } => migration.unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// Waits until the process has stopped copying.
    pub fn settled(&mut self) -> MigrationState {
        eventually("the end of the transfer", || match self.migration() {
            MigrationState::Sending(_) | MigrationState::Receiving => None,
            state => Some(state),
        })
    }

    pub fn await_transfer(&mut self, destination: &mut Self) {
        assert_eq!(self.settled(), MigrationState::Sent);
        assert_eq!(destination.settled(), MigrationState::Received);
    }

    pub fn run(&mut self) -> Stats {
        self.ask(Operation::RunMigrated {
            lease_until_ms: None,
        })
        .unwrap();
        eventually("the guest to resume", || match self.migration() {
            MigrationState::Resumed(stats) => Some(stats),
            _ => None,
        })
    }

    /// Completes a migration. From then on, this is the destination.
    pub fn switch_to(&mut self, mut destination: Self) -> Stats {
        self.await_transfer(&mut destination);
        let stats = destination.run();
        println!("{stats:?}");
        self.print_profile();
        destination.print_profile();
        self.ask(Operation::Stop).unwrap();
        assert_eq!(self.exit(), ExitReason::Stopped);
        *self = destination;
        stats
    }

    /// The counters of migrations, without their prefix.
    pub fn steps(&mut self) -> BTreeMap<String, u64> {
        let Answer::Metrics { counters } = self.ask(Operation::Metrics).unwrap() else {
            panic!("no counters");
        };
        let step = |(name, value): (String, u64)| {
            Some((name.strip_prefix("migration.")?.to_owned(), value))
        };
        counters.into_iter().filter_map(step).collect()
    }

    /// Prints the steps of the pause.
    pub fn print_profile(&mut self) {
        println!("{:?}", self.steps());
    }

    fn descriptors(&self, folder: &str) -> impl Iterator<Item = std::path::PathBuf> {
        let entries = std::fs::read_dir(format!("/proc/{}/{folder}", self.child.0.id()));
        entries.unwrap().flatten().map(|entry| entry.path())
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// The file that holds the guest's RAM.
    pub fn ram(&self) -> File {
        let is_ram = |link: std::path::PathBuf| link.to_string_lossy().contains("guest-ram");
        let mut descriptors = self.descriptors("fd");
        let path = descriptors.find(|path| path.read_link().is_ok_and(is_ram));
        File::open(path.unwrap()).unwrap()
    }

    /// How many files the process has locked.
    pub fn locks(&self) -> usize {
        let inode = |path| {
            let info = std::fs::read_to_string(path).ok()?;
            let mut lines = info.lines().filter(|_| info.contains("FLOCK"));
            lines
                .find(|line| line.starts_with("ino:"))
                .map(str::to_owned)
        };
        let inodes = self.descriptors("fdinfo").filter_map(inode);
        inodes.collect::<std::collections::BTreeSet<_>>().len()
    }

    /// Resident memory other than the guest's, in KiB.
    pub fn private_kib(&self) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.child.0.id())).unwrap();
        let value = status
            .split_once("RssAnon:")
            .unwrap()
            .1
            .split_whitespace()
            .next();
        value.unwrap().parse().unwrap()
    }

    pub fn abort(&mut self) {
        self.ask(Operation::AbortMigration).unwrap();
        assert!(matches!(
            self.settled(),
            MigrationState::Failed { aborted: true, .. }
        ));
    }

    pub fn exit(&mut self) -> ExitReason {
        let status = eventually("the process to exit", || self.child.0.try_wait().unwrap());
        assert!(status.success(), "{status}");
        self.status().exit.unwrap()
    }

    pub fn assert_fails_with(&mut self, text: &str) {
        let exit = self.exit();
        assert!(
            matches!(&exit, ExitReason::Error { message } if message.contains(text)),
            "{exit:?}"
        );
    }

    /// Passes that a guest made by `Code::count_in_pages` has completed in this process.
    pub fn passes(&mut self) -> u64 {
        self.metric("vcpu0_io_exits_total")
    }

    /// Waits until that guest has verified all its pages.
    pub fn assert_intact(&mut self) {
        let before = self.passes();
        eventually("the guest's check", || {
            (self.passes() > before + 2).then_some(())
        });
    }

    pub fn assert_paused(&mut self) {
        let before = self.passes();
        thread::sleep(Duration::from_millis(200));
        assert_eq!(self.passes(), before, "the guest runs");
    }
}
