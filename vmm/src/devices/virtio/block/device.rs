//! A disk as the transport sees it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::protocol::Protocol;
use super::request::Blk;
use super::scsi::{self, Scsi};
use super::team::{Member, Team};
use super::worker::{BlockWorker, SEGMENTS_MAX};
use crate::config::DiskIdentity;
use crate::config::RateLimits;
use crate::devices::common::disk_limits::{Limits, RANGE_SECTORS_MAX, SECTOR, SERIAL_LEN};
use crate::devices::common::disk_metrics::BlockCounters;
use crate::devices::common::refusals::RefusalLog;
use crate::devices::common::resize::{Resizer, Size};
use crate::devices::common::throttle::LimitSetter;
use crate::devices::scsi::commands::Unit;
use crate::devices::virtio::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use crate::devices::virtio::event_loop;
use crate::devices::virtio::worker::{Worker, stop_all};
use crate::disk::{Access, Blocks, DiskBackend};
use crate::metrics::Counter;
use crate::rate_limit::Clock;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// Requests the driver can have queued.
pub(super) const QUEUE_SIZE: u16 = 256;

/// Feature bits (virtio 1.3 §5.2.3).
const SEG_MAX: u64 = 1 << 2;
const READ_ONLY: u64 = 1 << 5;
const BLOCK_SIZE: u64 = 1 << 6;
const FLUSH: u64 = 1 << 9;
const TOPOLOGY: u64 = 1 << 10;
const MULTI_QUEUE: u64 = 1 << 12;
const DISCARD: u64 = 1 << 13;
const WRITE_ZEROES: u64 = 1 << 14;

/// What a disk is to be.
#[derive(Debug, Clone)]
pub struct BlockConfig {
    /// Name in messages.
    pub id: String,
    /// Serial number; what is beyond 20 bytes is cut off.
    pub serial: String,
    /// What the guest may do.
    pub access: Access,
    /// Number of queues, at least one.
    pub queues: u16,
    /// How much the guest may ask for.
    pub limits: RateLimits,
}

/// A virtio disk.
pub struct Block {
    kind: DeviceKind,
    features: u64,
    queue_sizes: Vec<u16>,
    config: [u8; 60],
    size: Arc<Size>,
    /// At least one. The request queues are dealt to them in turn.
    workers: Vec<Worker>,
    /// Set if there are several workers.
    team: Option<Arc<Team>>,
    /// The index of the first request queue.
    first_queue: u16,
    counters: Arc<BlockCounters>,
    limit: LimitSetter,
}

impl Block {
    /// An idle disk over `backend`.
    pub fn new(config: &BlockConfig, backend: Box<dyn DiskBackend>) -> io::Result<Self> {
        Self::with_lanes(config, vec![backend])
    }

    /// An idle disk with a thread for each of `lanes`, of which there is at least one.
    pub(crate) fn with_lanes(
        config: &BlockConfig,
        lanes: Vec<Box<dyn DiskBackend>>,
    ) -> io::Result<Self> {
        let blocks = lanes[0].blocks();
        let queues = config.queues.max(1);
        let mut features = feature::COMMON | SEG_MAX | BLOCK_SIZE | FLUSH | TOPOLOGY;
        features |= match config.access {
            Access::ReadOnly => READ_ONLY,
            Access::ReadWrite => DISCARD | WRITE_ZEROES,
        };
        if queues > 1 {
            features |= MULTI_QUEUE;
        }
        let protocol = || Blk {
            serial: serial(&config.serial),
        };
        let shown = (DeviceKind::Block, features, config_bytes(blocks, queues));
        Self::speaking(protocol, shown, config, lanes)
    }

    /// An idle disk behind its own SCSI host, with a worker thread for each lane.
    pub fn scsi(
        config: &BlockConfig,
        identity: &DiskIdentity,
        lanes: Vec<Box<dyn DiskBackend>>,
    ) -> io::Result<Self> {
        let blocks = lanes[0].blocks();
        let refusals = Arc::new(RefusalLog::new(format!("disk {}", config.id)));
        let unit = || Unit::new(&config.serial, blocks).with_identity(identity);
        let protocol = || Scsi::with_log(unit(), Arc::clone(&refusals));
        let shown = (
            DeviceKind::Scsi,
            scsi::FEATURES,
            scsi::config_bytes(config.queues.max(1)),
        );
        Self::speaking(protocol, shown, config, lanes)
    }

    fn speaking<P: Protocol>(
        protocol: impl Fn() -> P,
        (kind, features, bytes): (DeviceKind, u64, [u8; 60]),
        config: &BlockConfig,
        lanes: Vec<Box<dyn DiskBackend>>,
    ) -> io::Result<Self> {
        let block = u64::from(lanes[0].blocks().logical);
        let size = lanes[0].size() / block * block;
        let queues = P::FIRST_QUEUE + config.queues.max(1);
        let counters = Arc::new(BlockCounters::new(&config.id));
        let limits = Limits {
            size,
            access: config.access,
            block,
        };
        let throttle = counters.throttle(&config.limits, Clock::monotonic())?;
        let limit = throttle.setter();
        let size = Size::new(limits.size)?;
        let mut team = None;
        if lanes.len() > 1 {
            let events = lanes.iter().map(|it| it.completion_event().try_clone());
            team = Some(Team::new(events.collect::<io::Result<_>>()?));
        }
        let mut workers = Vec::new();
        for (index, lane) in lanes.into_iter().enumerate() {
            let mut worker = BlockWorker::new(
                lane,
                limits,
                size.clone(),
                throttle.share()?,
                protocol(),
                counters.clone(),
            );
            worker.member = team.clone().map(|team| Member::new(team, index));
            workers.push(event_loop::spawn(
                ThreadKind::Worker,
                &format!("disk-{}", config.id),
                worker,
            )?);
        }
        Ok(Self {
            kind,
            features,
            queue_sizes: vec![QUEUE_SIZE; usize::from(queues)],
            config: bytes,
            size,
            workers,
            team,
            first_queue: P::FIRST_QUEUE,
            counters,
            limit,
        })
    }
}

impl Block {
    /// The way to let it grow.
    pub fn resizer(&self) -> Resizer {
        Resizer {
            size: self.size.clone(),
            bell: Some(self.workers[0].bell()),
        }
    }

    /// The way to change its limits.
    pub fn limit(&self) -> LimitSetter {
        self.limit.clone()
    }
}

impl Drop for Block {
    /// A thread that ends cancels the requests that it has submitted for the others.
    fn drop(&mut self) {
        self.stop();
    }
}

fn serial(text: &str) -> [u8; SERIAL_LEN] {
    let mut serial = [0; SERIAL_LEN];
    for (to, from) in serial.iter_mut().zip(text.bytes()) {
        *to = from;
    }
    serial
}

/// `struct virtio_blk_config` (virtio 1.3 §5.2.4) without the capacity, which may change.
fn config_bytes(blocks: Blocks, queues: u16) -> [u8; 60] {
    let logical = blocks.logical;
    let physical = blocks.physical.max(logical);
    // A best size that is not made of whole physical blocks is none.
    let optimal = match blocks.optimal.is_multiple_of(physical) {
        true => blocks.optimal / logical,
        false => 0,
    };
    let discard = blocks.discard.max(logical);
    let mut config = [0; 60];
    let mut put = |at: usize, bytes: &[u8]| config[at..at + bytes.len()].copy_from_slice(bytes);
    // Besides data, a chain has the header and the status.
    put(12, &(SEGMENTS_MAX as u32 - 2).to_le_bytes());
    put(20, &logical.to_le_bytes());
    put(24, &[(physical / logical).ilog2() as u8]);
    let least = u16::try_from(physical / logical).unwrap_or(0);
    put(26, &least.to_le_bytes());
    put(28, &optimal.to_le_bytes());
    put(34, &queues.to_le_bytes());
    put(36, &RANGE_SECTORS_MAX.to_le_bytes());
    put(40, &1_u32.to_le_bytes());
    put(44, &(discard / SECTOR as u32).to_le_bytes());
    put(48, &RANGE_SECTORS_MAX.to_le_bytes());
    put(52, &1_u32.to_le_bytes());
    put(56, &[1]);
    config
}

/// The rest is in its volume, once that is flushed: the guest takes what it has written for written, and that has to be so as long as
/// it can go on from the state.
impl Persist for Block {
    type State = ();

    fn save(&mut self) -> Result<(), SavePartError> {
        let bell = self.workers[0].bell();
        let flushed = self.size.flush(|| bell.ring());
        flushed.map_err(SavePartError::Flush)
    }

    fn restore(&mut self, (): ()) -> Result<(), RestorePartError> {
        Ok(())
    }
}

impl VirtioDevice for Block {
    fn kind(&self) -> DeviceKind {
        self.kind
    }

    fn features(&self) -> u64 {
        self.features
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        let mut config = self.config;
        if self.kind == DeviceKind::Block {
            config[..8].copy_from_slice(&(self.size.get() / SECTOR).to_le_bytes());
        }
        read_config_bytes(&config, offset, data);
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        if activation.queues.is_empty() {
            return Err(ActivateError::QueueMissing { index: 0 });
        }
        let (mut rest, count) = (activation.queues, self.workers.len());
        if let Some(team) = &self.team {
            let is_resumed = rest.iter().any(|it| it.queue.state().next_avail != 0);
            team.is_resumed.store(is_resumed, Ordering::Relaxed);
        }
        let first_queue = self.first_queue;
        for (index, worker) in self.workers.iter_mut().enumerate() {
            let is_own = |it: &mut ActiveQueue| {
                usize::from(it.index.saturating_sub(first_queue)) % count == index
            };
            worker.start(Activation {
                mem: Arc::clone(&activation.mem),
                features: activation.features,
                queues: rest.extract_if(.., is_own).collect(),
                interrupt: Arc::clone(&activation.interrupt),
            })?;
        }
        Ok(())
    }

    fn begin_stop(&mut self) {
        self.workers.iter_mut().for_each(Worker::begin_stop);
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        stop_all(&mut self.workers)
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}
