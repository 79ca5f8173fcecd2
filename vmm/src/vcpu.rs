//! A vCPU's thread and its exits.
//!
//! ```text
//!            ┌──────────── kick: signal, `immediate_exit` ───────────┐
//!            ▼                                                       │
//!   gate ─► KVM_RUN ─► exit ─► bus ─► gate …          pause, stop ───┘
//!    │ paused, or at a standstill: wait here
//!    └ stopped: the thread ends
//! ```
//! What an exit asked for is in the guest's registers only after the next `KVM_RUN`. So a vCPU does not stand before that has been
//! made up for, by a run that ends at once: then its state is whole, and others may look at it while it stands.
//!
//! All vCPUs that there can be are made with the machine, because its filters do not allow to make one later. Those that are yet
//! to come have a thread that waits at the gate and has never run the guest.
//!
//! A kick cannot be lost: the handler runs on the vCPU's own thread and sets `immediate_exit`, so whether the signal
//! comes before, in or after `KVM_RUN`, the thread passes the gate once more before the guest goes on.
#![allow(unsafe_code)] // UNSAFETY: `immediate_exit` is set from a signal handler; string I/O needs the union in `kvm_run`.

mod backdoor;
mod diagnostics;

use std::cell::Cell;
use std::io;
use std::ptr;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering, compiler_fence};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvm_bindings::{
    KVM_INTERNAL_ERROR_EMULATION, KVM_SYSTEM_EVENT_CRASH, KVM_SYSTEM_EVENT_RESET,
    KVM_VCPUEVENT_VALID_SMM, kvm_run,
};
use kvm_ioctls::{VcpuExit, VcpuFd};
use vmm_sys_util::signal::{self, Killable, SIGRTMIN};

pub(crate) use self::backdoor::Backdoor;
pub(crate) use self::diagnostics::Diagnostics;
use crate::bus::Bus;
use crate::control::ExitReason;
use crate::devices::vmware;
use crate::exit::ExitSignal;
use crate::metrics::{Counter, Registry};
use crate::pause::PauseConditions;
use crate::seccomp::{self, SeccompError, ThreadKind};
use crate::vcpu_throttle::{Pacer, Throttle};

/// A vCPU thread's stack. Only pages that are used count.
const STACK_BYTES: usize = 256 << 10;
/// A kick is repeated at this interval until everybody stands.
const KICK_EVERY: Duration = Duration::from_millis(20);

/// How often the others are kicked when some wait for memory that will never come.
const LOST_KICKS: u32 = 100;

/// The two address spaces a guest's accesses go to.
pub struct Buses {
    /// Ports.
    pub pio: Bus,
    /// Physical memory that is not RAM.
    pub mmio: Bus,
}

/// Why the vCPUs do not run.
#[derive(Debug, thiserror::Error)]
pub enum VcpuError {
    /// The handler for kicks could not be installed.
    #[error("could not install the signal handler of vCPU threads")]
    Handler(#[source] io::Error),
    /// A thread could not be made.
    #[error("could not start the thread of vCPU {index}")]
    Spawn {
        /// Which.
        index: usize,
        /// Why.
        source: io::Error,
    },
    /// A thread could not restrict itself.
    #[error(transparent)]
    Seccomp(#[from] SeccompError),
    /// It cannot run where it is to run.
    #[error("could not pin vCPU {index} to host CPUs {cpus:?}")]
    Bind {
        /// Which.
        index: usize,
        /// Their numbers.
        cpus: Vec<u16>,
        /// The kernel's answer.
        source: io::Error,
    },
    /// A thread died while starting.
    #[error("a vCPU thread exited during startup")]
    Died,
    /// A vCPU did not stop in time.
    #[error("a vCPU did not stop within {} s", .0.as_secs())]
    Stuck(Duration),
}

const RUN: u8 = 0;
const PAUSE: u8 = 1;
const STOP: u8 = 2;

/// How a vCPU comes through the gate.
enum Passage {
    /// As if there were none.
    Free,
    /// After a pause.
    Paused,
    /// Not to run the guest, but to give it what it is owed.
    Owes,
    /// Not at all.
    Stop,
}

/// Where all vCPUs pass between two runs.
struct Gate {
    throttle: Throttle,
    diagnostics: OnceLock<Diagnostics>,
    backdoor: OnceLock<Backdoor>,
    wanted: AtomicU8,
    /// How many vCPUs there are, the first so many; the others wait here whatever is wanted.
    there: AtomicUsize,
    /// Nobody passes before it is over.
    standstill: PauseConditions,
    stopped: Mutex<Stopped>,
    /// Wakes the vCPUs.
    changed: Condvar,
    /// Wakes the thread that waits for the last vCPU to stop.
    all_stopped: Condvar,
}

/// Which vCPUs wait at the gate or have exited.
struct Stopped {
    each: Vec<bool>,
    count: usize,
    /// Receives the time from that instant until the last vCPU has left the gate.
    timer: Option<(Instant, Counter)>,
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, Stopped> {
        self.stopped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, wanted: u8) {
        let mut stopped = self.lock();
        self.wanted.store(wanted, Ordering::SeqCst);
        if wanted == PAUSE {
            stopped.timer = None;
            return;
        }
        // Every woken thread needs the lock first.
        drop(stopped);
        self.changed.notify_all();
    }

    /// Records that a vCPU has stopped.
    fn arrive(&self, index: usize) -> MutexGuard<'_, Stopped> {
        let mut stopped = self.lock();
        stopped.each[index] = true;
        stopped.count += 1;
        if stopped.count == stopped.each.len() {
            self.all_stopped.notify_all();
        }
        stopped
    }

    /// Lets the first so many vCPUs take part.
    fn set_there(&self, count: usize) {
        let _standing = self.lock();
        self.there.store(count, Ordering::SeqCst);
        self.changed.notify_all();
    }

    /// Waits while paused, not there, or at a standstill; but one that `owes` the guest something does not stand.
    fn pass(&self, index: usize, owes: bool) -> Passage {
        let may_run = || index < self.there.load(Ordering::SeqCst) && self.standstill.is_over();
        let wanted = self.wanted.load(Ordering::SeqCst);
        if wanted == RUN && may_run() {
            return Passage::Free;
        }
        if owes && wanted != STOP {
            return Passage::Owes;
        }
        let mut stopped = self.arrive(index);
        while match self.wanted.load(Ordering::SeqCst) {
            STOP => false,
            RUN => !may_run(),
            _ => true,
        } {
            stopped = self
                .changed
                .wait(stopped)
                .unwrap_or_else(PoisonError::into_inner);
        }
        stopped.each[index] = false;
        stopped.count -= 1;
        if let Some((since, counter)) = &stopped.timer {
            counter.set(u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX));
        }
        if stopped.count + self.there.load(Ordering::SeqCst) <= stopped.each.len() {
            stopped.timer = None;
        }
        match self.wanted.load(Ordering::SeqCst) {
            RUN => Passage::Paused,
            _ => Passage::Stop,
        }
    }
}

/// All vCPUs of a machine. They begin paused; dropping this stops them.
pub struct Vcpus {
    gate: Arc<Gate>,
    threads: Vec<JoinHandle<()>>,
}

impl Vcpus {
    /// Starts a thread of this kind for each of `vcpus`, of which the first so many are `there`, and returns once all of them have
    /// applied their filter and stand at the gate.
    pub fn start(
        vcpus: &[Arc<Mutex<VcpuFd>>],
        there: usize,
        kind: ThreadKind,
        buses: &Arc<Buses>,
        exit: &ExitSignal,
        metrics: &Registry,
        standstill: &PauseConditions,
    ) -> Result<Self, VcpuError> {
        signal::register_signal_handler(SIGRTMIN(), kicked)
            .map_err(|errno| VcpuError::Handler(errno.into()))?;
        let gate = Arc::new(Gate {
            throttle: Throttle::default(),
            diagnostics: OnceLock::new(),
            backdoor: OnceLock::new(),
            wanted: AtomicU8::new(PAUSE),
            there: AtomicUsize::new(there),
            standstill: standstill.clone(),
            stopped: Mutex::new(Stopped {
                each: vec![false; vcpus.len()],
                count: 0,
                timer: None,
            }),
            changed: Condvar::new(),
            all_stopped: Condvar::new(),
        });
        let mut started = Self {
            gate,
            threads: vec![],
        };
        let (ready, readiness) = mpsc::channel();
        for (index, fd) in vcpus.iter().enumerate() {
            let vcpu = Vcpu {
                index,
                comes: index >= there,
                owes: false,
                fd: Arc::clone(fd),
                kind,
                buses: Arc::clone(buses),
                gate: Arc::clone(&started.gate),
                exit: exit.clone(),
                counters: Counters::new(index, metrics),
            };
            let ready = ready.clone();
            let thread = thread::Builder::new()
                .name(format!("vcpu{index}"))
                .stack_size(STACK_BYTES)
                .spawn(move || vcpu.main(ready))
                .map_err(|source| VcpuError::Spawn { index, source })?;
            started.threads.push(thread);
        }
        drop(ready);
        for _ in &started.threads {
            readiness.recv().map_err(|_| VcpuError::Died)??;
        }
        Ok(started)
    }

    /// Has each vCPU run on these logical CPUs of the host alone, by number below 1024; on any if there are none.
    ///
    /// # Errors
    /// The host has none of them.
    pub fn bind<'a>(&self, cpus_of: impl Fn(u8) -> &'a [u16]) -> Result<(), VcpuError> {
        for (index, thread) in self.threads.iter().enumerate() {
            let cpus = u8::try_from(index).map_or(&[][..], &cpus_of);
            if cpus.is_empty() {
                continue;
            }
            let mut words = [0u64; 16];
            for cpu in cpus {
                if let Some(word) = words.get_mut(usize::from(cpu / 64)) {
                    *word |= 1 << (cpu % 64);
                }
            }
            let (size, set) = (size_of_val(&words), words.as_ptr().cast());
            // SAFETY: the thread has not been joined, since its handle is here; the set is as long as said.
            let error = unsafe { libc::pthread_setaffinity_np(thread.pthread_handle(), size, set) };
            if error != 0 {
                return Err(VcpuError::Bind {
                    index,
                    cpus: cpus.to_vec(),
                    source: io::Error::from_raw_os_error(error),
                });
            }
        }
        Ok(())
    }

    /// Sets the handler of crashes and faults, once and before the first resume.
    pub(crate) fn set_diagnostics(&self, diagnostics: Diagnostics) {
        self.gate.diagnostics.get_or_init(|| diagnostics);
    }

    /// Sets the handler of VMware's ports, once and before the first resume.
    pub(crate) fn set_backdoor(&self, backdoor: Backdoor) {
        self.gate.backdoor.get_or_init(|| backdoor);
    }

    /// Whether the guest is running, rather than paused for any reason.
    pub(crate) fn are_running(&self) -> bool {
        self.gate.wanted.load(Ordering::SeqCst) == RUN && self.gate.standstill.is_over()
    }

    /// How many vCPUs there are.
    pub fn there(&self) -> usize {
        self.gate.there.load(Ordering::SeqCst)
    }

    /// How many there can be.
    pub fn most(&self) -> usize {
        self.threads.len()
    }

    /// The first so many vCPUs are there; the others stand, whatever the guest does.
    pub fn set_there(&self, count: usize) {
        self.gate.set_there(count);
        self.kick();
    }

    /// Returns once every vCPU stands.
    pub fn pause(&self, within: Duration) -> Result<(), VcpuError> {
        self.gate.set(PAUSE);
        let stands = self.fetch(within);
        if stands.is_err() {
            self.resume();
        }
        stands
    }

    /// Holds each busy vCPU for this share of its time, in short slices.
    pub(crate) fn throttle(&self, percent: u8) {
        if self.gate.throttle.set(percent) {
            self.kick();
        }
    }

    /// Has every vCPU look whether it may go on, and returns once all stand: for when none may.
    pub fn fetch(&self, within: Duration) -> Result<(), VcpuError> {
        let deadline = Instant::now() + within;
        let all = self.threads.len();
        loop {
            // A signal is only repeated for a vCPU that a renewed lease has let run again.
            self.kick();
            let stopped = self.gate.lock();
            let waited =
                (self.gate.all_stopped)
                    .wait_timeout_while(stopped, KICK_EVERY, |stopped| stopped.count < all);
            if waited.unwrap_or_else(PoisonError::into_inner).0.count == all {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(VcpuError::Stuck(within));
            }
        }
    }

    /// Whoever stands looks whether the standstill is over.
    pub fn look_again(&self) {
        let _stopped = self.gate.lock();
        if self.gate.wanted.load(Ordering::SeqCst) == RUN {
            self.gate.changed.notify_all();
        }
    }

    /// Lets all vCPUs go on.
    pub fn resume(&self) {
        self.gate.set(RUN);
    }

    /// Like [`Self::resume`]. `timer_us` receives the time until the last vCPU runs.
    pub(crate) fn resume_timed(&self, timer_us: Counter) {
        self.gate.lock().timer = Some((Instant::now(), timer_us));
        self.resume();
    }

    /// Ends all threads. Those that wait for memory once it `is_lost` end only with the process; the guest does not go on there.
    pub fn stop(&mut self, is_lost: impl Fn() -> bool) {
        self.gate.set(STOP);
        let mut patience = LOST_KICKS;
        while self.threads.iter().any(|thread| !thread.is_finished()) {
            if is_lost() {
                if patience == 0 {
                    return self.threads.clear();
                }
                patience -= 1;
            }
            self.kick();
            thread::sleep(Duration::from_millis(1));
        }
        for thread in self.threads.drain(..) {
            // A panic of a vCPU thread has been told by its hook; its machine ends either way.
            let _ = thread.join();
        }
    }

    /// Signals the vCPUs that have not stopped. The others check the gate before they run again.
    pub(crate) fn kick(&self) {
        let stopped = self.gate.lock().each.clone();
        for (thread, _) in self.threads.iter().zip(stopped).filter(|(_, it)| !it) {
            // It fails for a thread that has ended.
            let _ = thread.kill(SIGRTMIN());
        }
    }
}

impl Drop for Vcpus {
    fn drop(&mut self) {
        self.stop(|| false);
    }
}

thread_local! {
    /// The running vCPU's page shared with KVM, for the signal handler.
    static SHARED: Cell<*mut kvm_run> = const { Cell::new(ptr::null_mut()) };
}

extern "C" fn kicked(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {
    let run = SHARED.get();
    if !run.is_null() {
        // SAFETY: the pointer was set by this very thread, to a mapping its `VcpuFd` owns, and is cleared before that is
        // dropped; a volatile byte store is all that happens, as the kernel's interface demands.
        unsafe { ptr::addr_of_mut!((*run).immediate_exit).write_volatile(1) };
    }
}

struct Counters {
    io: Counter,
    mmio: Counter,
    kicks: Counter,
}

impl Counters {
    fn new(index: usize, metrics: &Registry) -> Self {
        let counter = |what: &str| metrics.counter(format!("vcpu{index}_{what}_total"));
        Self {
            io: counter("io_exits"),
            mmio: counter("mmio_exits"),
            kicks: counter("kicks"),
        }
    }
}

struct Vcpu {
    index: usize,
    /// It was not there from the beginning, and has yet to begin.
    comes: bool,
    /// The last exit asked for something that the guest has not got yet.
    owes: bool,
    /// Held while it runs; free for others while it stands.
    fd: Arc<Mutex<VcpuFd>>,
    kind: ThreadKind,
    buses: Arc<Buses>,
    gate: Arc<Gate>,
    exit: ExitSignal,
    counters: Counters,
}

impl Vcpu {
    fn main(mut self, ready: mpsc::Sender<Result<(), SeccompError>>) {
        SHARED.set(locked(&self.fd).get_kvm_run());
        let filtered = seccomp::apply(self.kind);
        let go = filtered.is_ok();
        // The receiver waits for exactly this.
        let _ = ready.send(filtered);
        drop(ready);
        // A panic in a device must not leave the machine without this vCPU and without a word.
        let run = std::panic::AssertUnwindSafe(|| {
            if go {
                self.run()
            }
        });
        if std::panic::catch_unwind(run).is_err() {
            self.exit.end(ExitReason::Error {
                message: "a vCPU thread panicked".into(),
            });
        }
        SHARED.set(ptr::null_mut());
        // A thread that has exited counts as stopped.
        drop(self.gate.arrive(self.index));
    }

    fn run(&mut self) {
        let mut pacer = Pacer::default();
        while !self.exit.is_set() {
            // First clear, then look: a kick in between is seen by KVM_RUN.
            locked(&self.fd).set_kvm_immediate_exit(0);
            compiler_fence(Ordering::SeqCst);
            pacer.pace(&self.gate.throttle);
            match self.gate.pass(self.index, self.owes) {
                Passage::Free => {}
                Passage::Paused => {
                    // Guests without the KVM clock have none to be told; EINVAL says so.
                    let _ = locked(&self.fd).kvmclock_ctrl();
                }
                Passage::Owes => locked(&self.fd).set_kvm_immediate_exit(1),
                Passage::Stop => return,
            }
            if std::mem::take(&mut self.comes) {
                self.forget_calls();
            }
            match self.step() {
                Ok(owes) => self.owes = owes,
                Err(reason) => self.exit.end(reason),
            }
        }
    }

    /// Start-up interrupts that were sent to all before this one was there are not for it: firmware does so, and what it wanted
    /// them to find in memory is gone. Without the first of the two, the second is not heard (Intel SDM 3A §11.4.2).
    fn forget_calls(&self) {
        let fd = locked(&self.fd);
        if let Ok(mut events) = fd.get_vcpu_events() {
            events.flags = KVM_VCPUEVENT_VALID_SMM;
            events.smi.latched_init = 0;
            // It fails only for numbers that make no sense, and these are KVM's own.
            let _ = fd.set_vcpu_events(&events);
        }
    }

    /// Runs the guest to its next exit and serves that. Says whether the guest is still to be given what it asked for.
    fn step(&self) -> Result<bool, ExitReason> {
        let broken = |what: String| Err(ExitReason::Error { message: what });
        let fd = &mut *locked(&self.fd);
        let diagnostics = self.gate.diagnostics.get();
        let fault = |what: String, fd: &VcpuFd| match diagnostics {
            Some(diagnostics) => diagnostics.fault(self.index, &what, fd),
            None => what,
        };
        match fd.run() {
            Ok(VcpuExit::IoOut(port, data)) => {
                let data = ptr::from_ref(data);
                self.port_out(fd, port, data);
            }
            Ok(VcpuExit::IoIn(port, data)) => {
                let data = ptr::from_mut(data);
                self.port_in(fd, port, data);
            }
            Ok(VcpuExit::MmioRead(address, data)) => {
                self.counters.mmio.count();
                self.buses.mmio.read(address, data);
            }
            Ok(VcpuExit::MmioWrite(address, data)) => {
                self.counters.mmio.count();
                self.buses.mmio.write(address, data);
            }
            Ok(VcpuExit::X86Rdmsr(read)) => {
                let faults = diagnostics.is_none_or(|it| it.unknown_msr(read.index, None));
                (*read.error, *read.data) = (faults.into(), 0);
            }
            Ok(VcpuExit::X86Wrmsr(write)) => {
                let faults =
                    diagnostics.is_none_or(|it| it.unknown_msr(write.index, Some(write.data)));
                *write.error = faults.into();
            }
            Ok(VcpuExit::Intr | VcpuExit::IrqWindowOpen | VcpuExit::Hlt) => {}
            // A change of the synthetic interrupt controller needs no answer. A hypercall that KVM
            // leaves to us is not implemented.
            Ok(VcpuExit::Hyperv) => {
                const INVALID_HYPERCALL_CODE: u64 = 2;
                fd.get_kvm_run().__bindgen_anon_1.hyperv.u.hcall.result = INVALID_HYPERCALL_CODE;
            }
            // Hyper-V's crash and reset registers, which the guest may use without being offered them.
            Ok(VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_CRASH, _)) => {
                if let Some(diagnostics) = diagnostics {
                    diagnostics.hyperv_crash(fd);
                }
            }
            Ok(VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_RESET, _)) => {
                return Err(ExitReason::GuestReset);
            }
            Ok(VcpuExit::Shutdown) => {
                fault("triple fault".to_owned(), fd);
                return Err(ExitReason::TripleFault);
            }
            Ok(VcpuExit::FailEntry(reason, cpu)) => {
                let what =
                    format!("KVM could not enter the guest (reason {reason:#x} on CPU {cpu})");
                return broken(fault(what, fd));
            }
            Ok(VcpuExit::InternalError) => return broken(fault(internal_error(fd), fd)),
            Ok(other) => return broken(format!("unexpected KVM exit {other:?}")),
            Err(errno) if errno.errno() == libc::EINTR => {
                self.counters.kicks.count();
                return Ok(false);
            }
            Err(errno) if errno.errno() == libc::EAGAIN => return Ok(false),
            Err(errno) => return broken(format!("KVM_RUN failed: {}", io::Error::from(errno))),
        }
        Ok(true)
    }

    /// Returns the handler of `port`, if that belongs to VMware's backdoor.
    fn backdoor(&self, port: u16) -> Option<&Backdoor> {
        (vmware::PORTS.contains(&port)).then(|| self.gate.backdoor.get())?
    }

    fn port_out(&self, fd: &mut VcpuFd, port: u16, data: *const [u8]) {
        self.counters.io.count();
        if self.backdoor(port).is_some_and(|it| it.blocks(fd)) {
            return;
        }
        let unit = unit(fd);
        // SAFETY: `data` points into the `kvm_run` mapping that `fd` owns, at the data of the exit just taken, and
        // nobody writes it until the next `KVM_RUN`.
        let data = unsafe { &*data };
        for item in data.chunks(unit) {
            self.buses.pio.write(u64::from(port), item);
        }
    }

    fn port_in(&self, fd: &mut VcpuFd, port: u16, data: *mut [u8]) {
        self.counters.io.count();
        let unit = unit(fd);
        // SAFETY: as in `port_out`, and nobody reads it until the next `KVM_RUN`.
        let data = unsafe { &mut *data };
        if (self.backdoor(port)).is_some_and(|it| it.read(fd, port, unit, data)) {
            return;
        }
        for item in data.chunks_mut(unit) {
            self.buses.pio.read(u64::from(port), item);
        }
    }
}

fn locked(fd: &Mutex<VcpuFd>) -> MutexGuard<'_, VcpuFd> {
    fd.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The width of one port access: string instructions come as several in one exit.
fn unit(fd: &mut VcpuFd) -> usize {
    let run = fd.get_kvm_run();
    // SAFETY: called only after an I/O exit, for which the kernel has filled this member of the union.
    usize::from(unsafe { run.__bindgen_anon_1.io.size }).max(1)
}

fn internal_error(fd: &mut VcpuFd) -> String {
    let run = fd.get_kvm_run();
    // SAFETY: called only after an internal-error exit, for which the kernel has filled this member of the union.
    let suberror = unsafe { run.__bindgen_anon_1.internal.suberror };
    match suberror {
        KVM_INTERNAL_ERROR_EMULATION => "KVM internal error 1 (emulation failure)".to_owned(),
        _ => format!("KVM internal error {suberror}"),
    }
}
