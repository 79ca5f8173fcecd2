//! One virtio disk with four queues, beside QEMU's vhost-user-blk export: random 4 KiB requests
//! per second and per CPU second.
//!
//! `cargo bench --workspace --bench multiqueue -- [FOLDER [RUNS [FILTER]]]`. The same driver fills
//! the same rings for both sides. It polls instead of taking interrupts, and its own CPU time does
//! not count. Both use direct I/O and io_uring.

use std::error::Error;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use kvm_bindings::kvm_irq_routing_entry;
use rustix::fs::{Advice, fadvise};
use vhost::vhost_user::Frontend;
use vhost::{VhostBackend, VhostUserMemoryRegionInfo, VringConfigData};
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm::config::DiskConfig;
use vmm::devices::virtio::block;
use vmm::devices::virtio::device::{Activation, ActiveQueue, VirtioInterrupt, feature};
use vmm::interrupt::{EventLinks, Interrupts};
use vmm::machine::RamRange;
use vmm::memory::{self, GuestMemory};
use vmm::pause::PauseConditions;
use vmm::pci::msix::Msix;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
/// Requests per second, and per CPU second.
type Rates = [f64; 2];

const DISK_MIB: u64 = 512;
const QUEUES: u16 = 4;
const RING: u16 = 256;
/// Requests in flight in each queue.
const DEPTH: u16 = 16;
const DURATION: Duration = Duration::from_secs(2);
const MEMORY_BYTES: u64 = 2 << 20;
/// Offsets in a queue's part of memory, which begins with the descriptor table.
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const HEADERS: u64 = 0x3000;
const STATUSES: u64 = 0x4000;
const DATA: u64 = 0x5000;

/// The driver's side of a queue. Request `n` has descriptors `3n` to `3n + 2`.
struct Ring {
    base: u64,
    kick: Arc<EventFd>,
    offered: u16,
    completed: u16,
    free: Vec<u16>,
}

impl Ring {
    fn new(mem: &GuestMemory, index: u16, is_write: bool) -> Result<Self> {
        let base = u64::from(index + 1) << 18;
        for request in 0..u64::from(DEPTH) {
            let (header, data) = (base + HEADERS + 16 * request, base + DATA + 4096 * request);
            let data_flags = if is_write { 1 } else { 3 };
            let parts: [(u64, u64, u64); 3] = [
                (header, 16, 1),
                (data, 4096, data_flags),
                (base + STATUSES + request, 1, 2),
            ];
            for (number, (address, len, flags)) in (3 * request..).zip(parts) {
                let words = [address, len | (flags << 32) | ((number + 1) << 48)];
                let at = GuestAddress(base + 16 * number);
                mem.write_slice(words.map(u64::to_le_bytes).as_flattened(), at)?;
            }
            mem.write_obj(u64::from(is_write), GuestAddress(header))?;
            mem.write_slice(&[1; 4096], GuestAddress(data))?;
        }
        Ok(Self {
            base,
            kick: Arc::new(EventFd::new(EFD_NONBLOCK)?),
            offered: 0,
            completed: 0,
            free: (0..DEPTH).collect(),
        })
    }

    fn at(&self, offset: u64) -> GuestAddress {
        GuestAddress(self.base + offset)
    }

    /// Offers all free requests, and notifies the device if it asks for that.
    fn fill(&mut self, mem: &GuestMemory, seed: &mut u64) -> Result<()> {
        let before = self.offered;
        while let Some(request) = self.free.pop() {
            *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let sector = (*seed >> 33) % (DISK_MIB << 8) * 8;
            mem.write_obj(sector, self.at(HEADERS + 16 * u64::from(request) + 8))?;
            let entry = AVAILABLE + 4 + 2 * u64::from(self.offered % RING);
            mem.write_obj(3 * request, self.at(entry))?;
            self.offered = self.offered.wrapping_add(1);
        }
        mem.store(self.offered, self.at(AVAILABLE + 2), Ordering::Release)?;
        fence(Ordering::SeqCst);
        let event: u16 = mem.load(self.at(USED + 4 + 8 * u64::from(RING)), Ordering::Acquire)?;
        if event.wrapping_sub(before) < self.offered.wrapping_sub(before) {
            self.kick.write(1)?;
        }
        Ok(())
    }

    /// Frees the completed requests, and counts them.
    fn reap(&mut self, mem: &GuestMemory) -> Result<u32> {
        let used: u16 = mem.load(self.at(USED + 2), Ordering::Acquire)?;
        let count = used.wrapping_sub(self.completed);
        while self.completed != used {
            let head: u16 =
                mem.read_obj(self.at(USED + 4 + 8 * u64::from(self.completed % RING)))?;
            let status: u8 = mem.read_obj(self.at(STATUSES + u64::from(head / 3)))?;
            assert_eq!(status, 0, "a request failed");
            self.free.push(head / 3);
            self.completed = self.completed.wrapping_add(1);
        }
        Ok(count.into())
    }
}

struct Driver {
    mem: Arc<GuestMemory>,
    rings: Vec<Ring>,
}

impl Driver {
    fn new(is_write: bool) -> Result<Self> {
        let (start, size) = (0, MEMORY_BYTES);
        let mem = Arc::new(memory::create(&[RamRange { start, size }])?);
        let rings = (0..QUEUES).map(|index| Ring::new(&mem, index, is_write));
        let rings = rings.collect::<Result<_>>()?;
        Ok(Self { mem, rings })
    }

    fn measure(mut self, device_seconds: &dyn Fn() -> Result<f64>) -> Result<Rates> {
        let (started, before) = (Instant::now(), device_seconds()?);
        let (mut done, mut seed) = (0_u32, 1_u64);
        while started.elapsed() < DURATION || self.rings.iter().any(|it| it.offered != it.completed)
        {
            let elapsed = started.elapsed();
            assert!(elapsed < 10 * DURATION, "the device does not answer");
            for ring in &mut self.rings {
                done += ring.reap(&self.mem)?;
                if elapsed < DURATION && !ring.free.is_empty() {
                    ring.fill(&self.mem, &mut seed)?;
                }
            }
            std::thread::yield_now();
        }
        let seconds = [started.elapsed().as_secs_f64(), device_seconds()? - before];
        Ok(seconds.map(|seconds| f64::from(done) / seconds))
    }
}

/// The user and system time of a process or thread, with the kernel's io_uring workers.
fn cpu_seconds(task: &str) -> Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{task}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").ok_or("no command name")?;
    let mut ticks = 0.0;
    for field in fields.split(' ').skip(11).take(2) {
        ticks += field.parse::<f64>()?;
    }
    Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
}

/// There is no guest to interrupt.
struct NoGuest;

impl EventLinks for NoGuest {
    fn set_routes(&self, _: &[kvm_irq_routing_entry]) -> io::Result<()> {
        Ok(())
    }
    fn link_irq(&self, _: &EventFd, _: u32) -> io::Result<()> {
        Ok(())
    }
    fn unlink_irq(&self, _: &EventFd, _: u32) -> io::Result<()> {
        Ok(())
    }
    fn link_doorbell(&self, _: &EventFd, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn unlink_doorbell(&self, _: &EventFd, _: u64) -> io::Result<()> {
        Ok(())
    }
}

fn measure_ours(path: &Path, driver: Driver, threads: u8) -> Result<Rates> {
    let config = DiskConfig {
        queues: Some(QUEUES as u8),
        ..DiskConfig::raw("bench", 0)
    };
    let volume = File::options().read(true).write(true).open(path)?;
    let standstill = PauseConditions::new(None)?;
    let (mut device, _) = block(&config, volume.into(), vec![], &standstill, threads)?;
    let mut queues = Vec::new();
    for (index, ring) in (0..).zip(&driver.rings) {
        let mut queue = Queue::new(RING)?;
        queue.try_set_desc_table_address(ring.at(0))?;
        queue.try_set_avail_ring_address(ring.at(AVAILABLE))?;
        queue.try_set_used_ring_address(ring.at(USED))?;
        queue.set_event_idx(true);
        queue.set_ready(true);
        let kick = Arc::clone(&ring.kick);
        queues.push(ActiveQueue { index, queue, kick });
    }
    let msix = Msix::new(Arc::new(Interrupts::new(Arc::new(NoGuest))), 1)?;
    device.activate(Activation {
        mem: Arc::clone(&driver.mem),
        features: feature::COMMON,
        queues,
        interrupt: Arc::new(VirtioInterrupt::new(msix.vectors(), QUEUES.into())),
    })?;
    driver.measure(&|| Ok(cpu_seconds("self")? - cpu_seconds("thread-self")?))
}

struct Qemu(Child);

impl Drop for Qemu {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn measure_qemu(folder: &Path, driver: Driver) -> Result<Rates> {
    let arguments = format!(
        "--object iothread,id=io \
         --blockdev driver=file,node-name=disk,filename=disk,cache.direct=on,aio=io_uring,locking=off \
         --export type=vhost-user-blk,id=export,node-name=disk,addr.type=unix,addr.path=socket,\
         num-queues={QUEUES},writable=on,iothread=io"
    );
    let mut command = Command::new("qemu-storage-daemon");
    let child = command
        .args(arguments.split(' '))
        .current_dir(folder)
        .spawn();
    let mut qemu = Qemu(child.map_err(|error| format!("qemu-storage-daemon: {error}"))?);
    let socket = loop {
        match UnixStream::connect(folder.join("socket")) {
            Ok(socket) => break socket,
            Err(_) if qemu.0.try_wait()?.is_some() => return Err("QEMU has exited".into()),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    };
    std::fs::remove_file(folder.join("socket"))?;
    let frontend = Frontend::from_stream(socket, QUEUES.into());
    frontend.set_owner()?;
    // Without the protocol features, all rings start enabled.
    frontend.set_features(frontend.get_features()? & feature::COMMON)?;
    frontend.set_mem_table(&[VhostUserMemoryRegionInfo {
        guest_phys_addr: 0,
        memory_size: MEMORY_BYTES,
        userspace_addr: 0,
        mmap_offset: 0,
        mmap_handle: memory::file(&driver.mem).ok_or("no memfd")?.as_raw_fd(),
    }])?;
    let call = EventFd::new(EFD_NONBLOCK)?;
    for (index, ring) in driver.rings.iter().enumerate() {
        let addresses = VringConfigData {
            queue_max_size: RING,
            queue_size: RING,
            flags: 0,
            desc_table_addr: ring.base,
            used_ring_addr: ring.base + USED,
            avail_ring_addr: ring.base + AVAILABLE,
            log_addr: None,
        };
        frontend.set_vring_num(index, RING)?;
        frontend.set_vring_base(index, 0)?;
        frontend.set_vring_addr(index, &addresses)?;
        frontend.set_vring_call(index, &call)?;
        frontend.set_vring_kick(index, &ring.kick)?;
    }
    // The reply shows that QEMU has processed the messages before it.
    frontend.get_features()?;
    let pid = qemu.0.id().to_string();
    driver.measure(&|| cpu_seconds(&pid))
}

/// The median and the range.
fn summary(values: impl Iterator<Item = f64>, decimals: usize) -> String {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let [least, median, most] = [0, values.len() / 2, values.len() - 1].map(|at| values[at]);
    format!("{median:.decimals$} ({least:.decimals$} to {most:.decimals$})")
}

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1).filter(|it| !it.starts_with("--"));
    let parent = arguments.next().map_or_else(std::env::temp_dir, Into::into);
    let runs = arguments.next().map_or(Ok(5), |it| it.parse::<usize>())?;
    let filter = arguments.next().unwrap_or_default();
    let folder = tempfile::tempdir_in(parent)?;
    let path = folder.path().join("disk");
    let mut file = File::create_new(&path)?;
    for _ in 0..DISK_MIB {
        file.write_all(&[7; 1 << 20])?;
    }
    file.sync_all()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;

    println!(
        "Four queues, 4 KiB requests: per second, per CPU second, the latter relative to QEMU"
    );
    for load in ["read", "write"]
        .into_iter()
        .filter(|it| it.contains(&filter))
    {
        let driver = || Driver::new(load == "write");
        let mut results = Vec::new();
        for _ in 0..runs.max(1) {
            results.push([
                measure_qemu(folder.path(), driver()?)?,
                measure_ours(&path, driver()?, 1)?,
                measure_ours(&path, driver()?, 4)?,
            ]);
        }
        for (side, name) in ["QEMU", "1 thread", "4 threads"].into_iter().enumerate() {
            let [wall, cpu] =
                [0_usize, 1].map(|rate| summary(results.iter().map(|it| it[side][rate]), 0));
            let ratio = summary(results.iter().map(|it| it[side][1] / it[0][1]), 2);
            println!("{load:6} {name:10} {wall:28} {cpu:28} {ratio}");
        }
    }
    Ok(())
}
