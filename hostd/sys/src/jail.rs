//! The walls around one VM process, its TPM's, one that serves a folder, or one that reads an image: how it is born ([`spawn`]) and how it locks itself in ([`enter`]).
//!
//! ```text
//! daemon (root)                         child (root, new PID/mount/network/IPC/UTS namespaces, own cgroup)
//!   clone3 ───────────────────────────►   dup2 the descriptors, close the rest, execveat `hostd vmm`
//!                                         read the configuration, wait for the go-ahead
//!                                         enter(): session, cores, limits, empty root, no capabilities,
//!                                                  own uid, no_new_privs, Landlock
//!                                         vmm::run (seccomp for each thread)
//! ```
//! Nothing here knows what a VM is made of.
// UNSAFETY: clone3 with namespaces, a pidfd and a target cgroup has no safe face anywhere, nor has the taking over of a
// descriptor that was inherited by number.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use api::pci::PASSTHROUGH_MAX;
use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetStatus,
};
use rustix::fs::Mode;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::process::{Pid, Resource, Rlimit};
use rustix::thread::{CapabilitySet, CapabilitySets};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The ids VM processes get: far above any account of the host.
pub const UID_FIRST: u32 = 70_000;
/// The first descriptor number after the standard three: where a child's own descriptors begin.
pub const FIRST_FD: RawFd = 3;
/// While this file exists, new sandboxes do not use core scheduling. Only root can create it.
pub const SHARED_CORES: &str = "/run/lqx/shared-cores";
/// Memory a child may lock, bytes: io_uring's registered buffers.
const MEMLOCK_MAX: u64 = 64 << 20;
/// The highest capability number tried when the bounding set is emptied; the kernel has 41 today.
const CAPABILITY_MAX: u32 = 63;

/// The newest Landlock that is known here.
const NEWEST: ABI = ABI::V6;

/// What a child needs for locking itself in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JailConfig {
    /// Its user and group id, shared with no other living VM.
    pub uid: u32,
    /// An empty folder of the host on which its empty root is mounted; seen by nobody afterwards.
    pub root: PathBuf,
    /// Most open descriptors.
    pub files_max: u64,
    /// Bytes of memory that it may pin besides io_uring's: all that devices of the host reach.
    #[serde(default)]
    pub pinned: u64,
    /// It serves the files of a guest, whoever they belong to, and has them for itself: it stays root, but with no power beyond those files. Landlock would
    /// not know a file that is opened by its handle.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serves_files: bool,
    /// What of the host's files it sees; nothing, unless it runs another program.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<Window>,
}

/// A file or folder of the host that a child sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Window {
    /// Where it is on the host.
    pub from: PathBuf,
    /// Where the child sees it, from its root on.
    pub to: PathBuf,
    /// What it may do there.
    pub may: May,
}

/// What a child may do with what it sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum May {
    /// Read it, and run the programs in it.
    Run,
    /// Read and write it, and have other plain files there.
    Write,
    /// Whatever the owner of the files may.
    Own,
    /// Read it.
    Read,
}

impl Window {
    fn flags(&self) -> MountFlags {
        let always = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV;
        match self.may {
            May::Run => always | MountFlags::RDONLY,
            May::Write | May::Own => always | MountFlags::NOEXEC,
            May::Read => always | MountFlags::NOEXEC | MountFlags::RDONLY,
        }
    }

    fn rights(&self) -> BitFlags<AccessFs> {
        match self.may {
            May::Run => AccessFs::Execute | AccessFs::ReadFile | AccessFs::ReadDir,
            May::Write => {
                let content = AccessFs::ReadFile | AccessFs::WriteFile | AccessFs::Truncate;
                content | AccessFs::ReadDir | AccessFs::MakeReg | AccessFs::RemoveFile
            }
            May::Own => AccessFs::from_all(NEWEST),
            May::Read => AccessFs::ReadFile | AccessFs::ReadDir,
        }
    }

    /// Opens it to the child whose root is `place`, for now.
    fn open(&self, place: &Path) -> io::Result<()> {
        let to = place.join(&self.to);
        let folder = match self.from.is_dir() {
            true => Some(to.as_path()),
            false => to.parent(),
        };
        if let Some(folder) = folder {
            std::fs::create_dir_all(folder)?;
        }
        if !self.from.is_dir() {
            std::fs::File::create(&to)?;
        }
        rustix::mount::mount_bind(&self.from, &to)?;
        Ok(rustix::mount::mount_remount(&to, self.flags(), c"")?)
    }
}

/// A child that was just born.
#[derive(Debug)]
pub struct Spawned {
    /// Its process id in the daemon's namespace.
    pub pid: u32,
    /// The same, immune to reuse of the number.
    pub pidfd: OwnedFd,
}

/// What is handed to a child at birth.
#[derive(Debug)]
pub struct Birth<'a> {
    /// The program, opened with `O_PATH`.
    pub program: BorrowedFd<'a>,
    /// Its arguments, its own name first.
    pub args: &'a [&'a CStr],
    /// Its standard output and error.
    pub log: BorrowedFd<'a>,
    /// Its standard input.
    pub null: BorrowedFd<'a>,
    /// Descriptors it gets as [`FIRST_FD`], [`FIRST_FD`] + 1, … in this order. Nothing else is inherited.
    pub fds: &'a [BorrowedFd<'a>],
    /// The cgroup it is born into; absent: the daemon's.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// Gives birth to a child in namespaces of its own. Returns once it runs the program, or says why it does not.
///
/// # Errors
/// What the kernel said to `clone3`, or to the child before its `execveat`.
pub fn spawn(birth: &Birth<'_>) -> io::Result<Spawned> {
    let (errors, errors_child) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    let targets = Targets::lay_out(birth, errors_child.as_fd())?;
    drop(errors_child);

    let mut argv: Vec<*const libc::c_char> = birth.args.iter().map(|arg| arg.as_ptr()).collect();
    argv.push(std::ptr::null());
    let envp: [*const libc::c_char; 1] = [std::ptr::null()];

    let mut pidfd: RawFd = -1;
    // SAFETY: clone_args is plain data for which all zeroes is the documented default.
    let mut args: libc::clone_args = unsafe { std::mem::zeroed() };
    let namespaces = libc::CLONE_NEWPID
        | libc::CLONE_NEWNS
        | libc::CLONE_NEWNET
        | libc::CLONE_NEWIPC
        | libc::CLONE_NEWUTS;
    args.flags = namespaces as u64 | libc::CLONE_PIDFD as u64 | CLONE_CLEAR_SIGHAND;
    args.pidfd = (&raw mut pidfd) as u64;
    args.exit_signal = libc::SIGCHLD as u64;
    if let Some(cgroup) = birth.cgroup {
        args.flags |= CLONE_INTO_CGROUP;
        args.cgroup = cgroup.as_raw_fd() as u64;
    }
    // SAFETY: without CLONE_VM and with no stack this is a fork: the child has a copy of everything, `args` and `argv`
    // included, and calls only `become_program`, which uses nothing but bare system calls.
    let pid = unsafe {
        libc::syscall(
            libc::SYS_clone3,
            &raw mut args,
            size_of::<libc::clone_args>(),
        )
    };
    match pid {
        0 => become_program(&targets, &argv, &envp),
        -1 => Err(io::Error::last_os_error()),
        pid => {
            // SAFETY: the kernel stored a fresh descriptor here before clone3 returned; nobody else has it.
            let pidfd = unsafe { OwnedFd::from_raw_fd(pidfd) };
            drop(targets);
            let mut errno = [0; 4];
            match std::fs::File::from(errors).read(&mut errno)? {
                0 => Ok(Spawned {
                    pid: u32::try_from(pid).map_err(io::Error::other)?,
                    pidfd,
                }),
                _ => {
                    let options = rustix::process::WaitIdOptions::EXITED;
                    rustix::process::waitid(
                        rustix::process::WaitId::PidFd(pidfd.as_fd()),
                        options,
                    )?;
                    Err(io::Error::from_raw_os_error(i32::from_ne_bytes(errno)))
                }
            }
        }
    }
}

/// Not in the libc crate for this target as a 64-bit flag: handlers are reset in the child, so that none of the
/// daemon's runs there between clone and exec.
const CLONE_CLEAR_SIGHAND: u64 = 0x1_0000_0000;
/// Born into a cgroup, before the first page is charged.
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Which descriptor goes where in the child. The sources all lie above the targets, so no `dup2` hits a source.
struct Targets {
    /// Source of target `index`.
    sources: Vec<OwnedFd>,
    errors: RawFd,
    program: RawFd,
}

impl Targets {
    fn lay_out(birth: &Birth<'_>, errors: BorrowedFd<'_>) -> io::Result<Self> {
        let stdio = [birth.null, birth.log, birth.log];
        let last = [errors, birth.program];
        let wanted = stdio.iter().chain(birth.fds).chain(&last);
        let above = RawFd::try_from(stdio.len() + birth.fds.len() + last.len())
            .map_err(io::Error::other)?;
        let sources = wanted
            .map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, above))
            .collect::<Result<Vec<OwnedFd>, _>>()?;
        Ok(Self {
            sources,
            errors: above - 2,
            program: above - 1,
        })
    }
}

/// In the child: puts the descriptors in place, closes all others, becomes the program.
fn become_program(
    targets: &Targets,
    argv: &[*const libc::c_char],
    envp: &[*const libc::c_char],
) -> ! {
    // SAFETY: this runs in a copy of a process that may have had other threads, so only bare system calls are allowed:
    // no allocation, no lock, no panic. `argv` and `envp` end with a null pointer and point to live C strings.
    unsafe {
        let mut place: RawFd = 0;
        for source in &targets.sources {
            // The two of our own close at exec, the others stay.
            let flags = if place >= targets.errors {
                libc::O_CLOEXEC
            } else {
                0
            };
            if libc::syscall(libc::SYS_dup3, source.as_raw_fd(), place, flags) < 0 {
                give_up(targets.errors);
            }
            place += 1;
        }
        if libc::syscall(libc::SYS_close_range, place, u32::MAX, 0) < 0 {
            give_up(targets.errors);
        }
        let empty = c"".as_ptr();
        libc::syscall(
            libc::SYS_execveat,
            targets.program,
            empty,
            argv.as_ptr(),
            envp.as_ptr(),
            libc::AT_EMPTY_PATH,
        );
        give_up(targets.errors)
    }
}

/// In the child: tells the parent the error number and ends.
///
/// # Safety
/// Only after `clone3`, in the child.
unsafe fn give_up(errors: RawFd) -> ! {
    // SAFETY: bare system calls on plain values.
    unsafe {
        let errno = *libc::__errno_location();
        libc::syscall(
            libc::SYS_write,
            errors,
            (&raw const errno).cast::<libc::c_void>(),
            4,
        );
        libc::syscall(libc::SYS_exit_group, 127);
        // exit_group does not return; this only satisfies the type.
        libc::_exit(127)
    }
}

/// Becomes the program in an open file, which it may not see. It has to be static.
pub fn become_file(program: BorrowedFd<'_>, args: &[&CStr]) -> io::Error {
    let mut argv: Vec<*const libc::c_char> = args.iter().map(|arg| arg.as_ptr()).collect();
    argv.push(std::ptr::null());
    let envp: [*const libc::c_char; 1] = [std::ptr::null()];
    // SAFETY: both lists end with a null pointer and point to live C strings. It returns only if it fails.
    unsafe {
        libc::syscall(
            libc::SYS_execveat,
            program.as_raw_fd(),
            c"".as_ptr(),
            argv.as_ptr(),
            envp.as_ptr(),
            libc::AT_EMPTY_PATH,
        )
    };
    io::Error::last_os_error()
}

/// Takes over a descriptor that was inherited by number. Called once for each, first thing in a child's life, when
/// nothing in the process has opened anything yet.
#[doc(hidden)] // Only for the applets in the other hostd crates.
pub fn inherited_file(fd: RawFd) -> std::fs::File {
    assert!(
        fd >= FIRST_FD,
        "the standard three belong to the standard library"
    );
    // SAFETY: by the protocol of `spawn` the descriptor is open, and the only callers, the starts of the `vmm` and
    // `convert` applets, take each number once.
    unsafe { std::fs::File::from_raw_fd(fd) }
}

/// A process, watched for its end from async code.
#[derive(Debug)]
pub struct Watched {
    pidfd: AsyncFd<OwnedFd>,
}

impl Watched {
    /// Watches the process behind a pidfd. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// No room for another descriptor to be polled.
    pub fn new(pidfd: OwnedFd) -> io::Result<Self> {
        // SAFETY: the descriptor is owned by the `AsyncFd` and never replaced or closed before it.
        let pidfd = unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) };
        Ok(Self {
            pidfd: pidfd.map_err(io::Error::from)?,
        })
    }

    /// Returns when the process has ended.
    ///
    /// # Errors
    /// The runtime is going down.
    pub async fn ended(&self) -> io::Result<()> {
        self.pidfd.readable().await.map(drop)
    }
}

impl AsFd for Watched {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.get_ref().as_fd()
    }
}

/// Why a child could not lock itself in. It must not run then.
#[derive(Debug, thiserror::Error)]
#[error("could not {step}")]
pub struct EnterError {
    step: &'static str,
    source: io::Error,
}

fn step(step: &'static str) -> impl FnOnce(rustix::io::Errno) -> EnterError {
    move |errno| EnterError {
        step,
        source: errno.into(),
    }
}

/// How much of the jail the kernel could give.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Landlocked {
    /// All that this program knows of.
    Fully,
    /// What this kernel knows of: an older Landlock.
    Partly,
    /// The kernel has none. The empty root, the lack of capabilities and seccomp remain.
    No,
}

/// Locks this process in for ever. Must be called while it has one thread, as root, in namespaces of its own.
///
/// # Errors
/// The first step that failed; the process is then somewhere in between and has to end.
pub fn enter(jail: &JailConfig) -> Result<Landlocked, EnterError> {
    rustix::process::setsid().map_err(step("start a session"))?;
    if !Path::new(SHARED_CORES).exists() {
        own_cores()?;
    }
    limit(Resource::Nofile, jail.files_max)?;
    limit(Resource::Core, 0)?;
    match jail.pinned {
        0 => limit(Resource::Memlock, MEMLOCK_MAX)?,
        pinned => set_limit(Resource::Memlock, MEMLOCK_MAX.saturating_add(pinned))?,
    }
    if jail.serves_files {
        empty_root(&jail.root, &jail.windows, Processes::Own)?;
        keep_to_files()?;
        return Ok(Landlocked::No);
    }
    empty_root(&jail.root, &jail.windows, Processes::None)?;
    drop_privileges(jail.uid)?;
    landlock(&jail.windows)
}

/// No other process runs beside this one's threads in a core (Linux' core scheduling). Where the kernel cannot do that, or cores have one thread, nothing
/// changes: a VM's `open_to` tells what it means.
fn own_cores() -> Result<(), EnterError> {
    let [create, scope] = [
        libc::PR_SCHED_CORE_CREATE,
        libc::PR_SCHED_CORE_SCOPE_THREAD_GROUP,
    ]
    .map(i64::from);
    // SAFETY: a plain prctl with numbers.
    if unsafe { libc::prctl(libc::PR_SCHED_CORE, create, 0_u64, scope, 0_u64) } == 0 {
        return Ok(());
    }
    let source = io::Error::last_os_error();
    match source.raw_os_error() {
        Some(libc::EINVAL | libc::ENODEV) => Ok(()),
        _ => Err(EnterError {
            step: "enable core scheduling",
            source,
        }),
    }
}

/// Whether the kernel has core scheduling, and the CPUs have threads to apply it to.
pub fn has_core_scheduling() -> bool {
    let [get, scope] = [libc::PR_SCHED_CORE_GET, libc::PR_SCHED_CORE_SCOPE_THREAD].map(i64::from);
    let mut cookie = 0_u64;
    // SAFETY: the kernel writes one `u64` through the pointer, and `cookie` outlives the call.
    unsafe { libc::prctl(libc::PR_SCHED_CORE, get, 0_u64, scope, &raw mut cookie) == 0 }
}

/// What a child sees in `/proc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Processes {
    /// There is none.
    None,
    /// Itself, and what is of the whole host.
    Own,
}

/// Lowers a limit for ever; where it is lower already it stays.
fn limit(resource: Resource, most: u64) -> Result<(), EnterError> {
    let now = rustix::process::getrlimit(resource).maximum;
    set_limit(resource, now.map_or(most, |now| now.min(most)))
}

/// Lets a VM's process pin its memory, which is as large, for as many of the host's PCI devices as there can be.
///
/// # Errors
/// There is no such process.
pub fn let_pin(pid: u32, memory_mib: u64) -> io::Result<()> {
    let pinned = (memory_mib << 20).saturating_mul(PASSTHROUGH_MAX as u64);
    let most = Some(MEMLOCK_MAX.saturating_add(pinned));
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let limit = Rlimit {
        current: most,
        maximum: most,
    };
    let pid = pid.ok_or(io::ErrorKind::NotFound)?;
    rustix::process::prlimit(Some(pid), Resource::Memlock, limit)?;
    Ok(())
}

/// Sets a limit for ever. Only root raises one.
fn set_limit(resource: Resource, most: u64) -> Result<(), EnterError> {
    let limit = Rlimit {
        current: Some(most),
        maximum: Some(most),
    };
    rustix::process::setrlimit(resource, limit).map_err(step("set a resource limit"))
}

/// Replaces this process's view of the file system by a read-only folder in which there are only `windows`, and forgets all else.
fn empty_root(place: &Path, windows: &[Window], processes: Processes) -> Result<(), EnterError> {
    use rustix::mount;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount::mount_change("/", private).map_err(step("make the mounts private"))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    let options = match windows {
        [] => c"size=4k,nr_inodes=2,mode=0555",
        // Each with the folders that lead to it.
        _ => c"size=4k,nr_inodes=32,mode=0555",
    };
    mount::mount("none", place, "tmpfs", flags, options).map_err(step("mount an empty root"))?;
    // What leads to them is for everybody.
    rustix::process::umask(Mode::from_raw_mode(0o022));
    for window in windows {
        window.open(place).map_err(|source| EnterError {
            step: "bind-mount a host path",
            source,
        })?;
    }
    if processes == Processes::Own {
        let proc = place.join("proc");
        rustix::fs::mkdir(&proc, Mode::from_raw_mode(0o555)).map_err(step("create /proc"))?;
        // Read-only: the kernel's settings, which are there too, are root's.
        let flags = flags | MountFlags::RDONLY;
        mount::mount("proc", &proc, "proc", flags, c"").map_err(step("mount /proc"))?;
    }
    mount::mount_remount(place, flags | MountFlags::RDONLY, c"")
        .map_err(step("make the empty root read-only"))?;
    rustix::process::chdir(place).map_err(step("enter the empty root"))?;
    match rustix::process::pivot_root(".", ".") {
        Ok(()) => {
            // The old root now lies over the new one; both are `.`. See pivot_root(2), "pivot_root(".", ".")".
            mount::unmount(".", UnmountFlags::DETACH).map_err(step("detach the host's root"))?;
        }
        // The host's root is the initramfs itself, which can not be pivoted away: cover it, after everything mounted
        // on it is gone, and leave it.
        Err(rustix::io::Errno::INVAL) => {
            detach_others(place)?;
            mount::mount_move(".", "/").map_err(step("mount over the host's root"))?;
            rustix::process::chroot(".").map_err(step("change to the empty root"))?;
        }
        Err(errno) => return Err(step("change the root")(errno)),
    }
    rustix::process::chdir("/").map_err(step("enter the new root"))
}

/// Detaches every mount of this namespace but the root, the folders that lead to `place` and what is in it.
fn detach_others(place: &Path) -> Result<(), EnterError> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").map_err(|source| EnterError {
        step: "read the mount table",
        source,
    })?;
    // Later mounts may lie on earlier ones: last first. The fifth field is the mount point, see proc(5).
    let points: Vec<&str> = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .collect();
    for point in points.into_iter().rev() {
        if !place.starts_with(point) && !Path::new(point).starts_with(place) {
            // One that went away together with its parent is no loss.
            let _ = rustix::mount::unmount(point, UnmountFlags::DETACH);
        }
    }
    Ok(())
}

/// No program that is run from here on has any other.
fn keep_capabilities(kept: CapabilitySet) -> Result<(), EnterError> {
    for capability in 0..=CAPABILITY_MAX {
        if kept.bits() >> capability & 1 != 0 {
            continue;
        }
        // SAFETY: a plain prctl with a number; the kernel answers EINVAL past the last capability it has.
        let dropped = unsafe {
            libc::prctl(
                libc::PR_CAPBSET_DROP,
                libc::c_ulong::from(capability),
                0,
                0,
                0,
            )
        };
        if dropped != 0 {
            let error = io::Error::last_os_error();
            if error.raw_os_error() == Some(libc::EINVAL) {
                break;
            }
            return Err(EnterError {
                step: "drop a capability",
                source: error,
            });
        }
    }
    Ok(())
}

/// Only root, and only with files; nothing more by an exec.
fn keep_to_files() -> Result<(), EnterError> {
    // To lose the last of them itself.
    let kept = CapabilitySet::SETPCAP
        | CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::DAC_READ_SEARCH
        | CapabilitySet::FOWNER
        | CapabilitySet::FSETID
        | CapabilitySet::SETGID
        | CapabilitySet::SETUID;
    keep_capabilities(kept)?;
    rustix::thread::set_thread_groups(&[]).map_err(step("drop supplementary groups"))?;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, sets).map_err(step("drop capabilities"))?;
    rustix::thread::set_no_new_privs(true).map_err(step("set no_new_privs"))
}

/// No capability in any set, an id of its own, and no way to gain anything by an exec.
fn drop_privileges(uid: u32) -> Result<(), EnterError> {
    keep_capabilities(CapabilitySet::empty())?;
    let (user, group) = (
        rustix::process::Uid::from_raw(uid),
        rustix::process::Gid::from_raw(uid),
    );
    // One thread, so the kernel's per-thread calls are enough and glibc's broadcasting ones are not needed.
    rustix::thread::set_thread_groups(&[]).map_err(step("drop supplementary groups"))?;
    rustix::thread::set_thread_res_gid(group, group, group).map_err(step("change the group id"))?;
    rustix::thread::set_thread_res_uid(user, user, user).map_err(step("change the user id"))?;
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, none).map_err(step("drop all capabilities"))?;
    rustix::thread::set_no_new_privs(true).map_err(step("set no_new_privs"))
}

/// Denies every file and network access that the running kernel's Landlock can deny, but for what `windows` are there for.
fn landlock(windows: &[Window]) -> Result<Landlocked, EnterError> {
    let failed = |error: io::Error| EnterError {
        step: "apply Landlock rules",
        source: error,
    };
    let mut rules = Ruleset::default()
        .handle_access(AccessFs::from_all(NEWEST))
        .and_then(|rules| rules.handle_access(AccessNet::from_all(NEWEST)))
        .and_then(|rules| rules.create())
        .map_err(|error| failed(io::Error::other(error)))?;
    for window in windows {
        let there = Path::new("/").join(&window.to);
        let rights = match there.is_dir() {
            true => window.rights(),
            false => window.rights() & AccessFs::from_file(NEWEST),
        };
        let there = PathFd::new(there).map_err(|error| failed(io::Error::other(error)))?;
        rules = rules
            .add_rule(PathBeneath::new(there, rights))
            .map_err(|error| failed(io::Error::other(error)))?;
    }
    let restricted = rules
        .restrict_self()
        .map_err(|error| failed(io::Error::other(error)))?;
    Ok(match restricted.ruleset {
        RulesetStatus::FullyEnforced => Landlocked::Fully,
        RulesetStatus::PartiallyEnforced => Landlocked::Partly,
        RulesetStatus::NotEnforced => Landlocked::No,
    })
}
