//! A NIC as the transport sees it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};

use super::control::Pairs;
use super::worker::NetWorker;
use crate::config::{MachineType, is_default};
use crate::devices::common::NetConfig;
use crate::devices::common::net_metrics::NetCounters;
use crate::devices::common::throttle::LimitSetter;
use crate::devices::virtio::device::{
    ActivateError, Activation, ActiveQueue, DeviceKind, VirtioDevice, feature, read_config_bytes,
};
use crate::devices::virtio::event_loop;
use crate::devices::virtio::worker::{Worker, stop_all};
use crate::metrics::Counter;
use crate::net::link::Link;
use crate::net::{NetBackend, Offloads};
use crate::rate_limit::Clock;
use crate::save::part::{Part, Persist, RestorePartError, SavePartError};
use crate::seccomp::ThreadKind;

/// Frames the driver can have queued, in each direction.
const QUEUE_SIZE: u16 = 256;
/// The size of a receive queue from `q35-lqx-2` on. A 64 KiB segment takes 17 to 44 of Linux's
/// buffers, so 256 of them are full after a few segments.
const RECEIVE_QUEUE_SIZE: u16 = 1024;
/// Most queue pairs, which is far beyond what a host has processors for.
const PAIRS_MAX: usize = 64;

/// Feature bits (virtio 1.3 §5.1.3).
const CSUM: u64 = 1 << 0;
const GUEST_CSUM: u64 = 1 << 1;
const MTU: u64 = 1 << 3;
const MAC: u64 = 1 << 5;
const GUEST_TSO4: u64 = 1 << 7;
const GUEST_TSO6: u64 = 1 << 8;
const GUEST_ECN: u64 = 1 << 9;
const HOST_TSO4: u64 = 1 << 11;
const HOST_TSO6: u64 = 1 << 12;
const HOST_ECN: u64 = 1 << 13;
pub(super) const MERGEABLE: u64 = 1 << 15;
const STATUS: u64 = 1 << 16;
const CONTROL: u64 = 1 << 17;
const GUEST_ANNOUNCE: u64 = 1 << 21;
const MULTI_QUEUE: u64 = 1 << 22;

/// Status: the cable is plugged in.
const LINK_UP: u8 = 1;
/// Status: the guest is to tell its network where it is now.
const ANNOUNCE: u8 = 2;
/// Where the status is in the configuration.
const STATUS_AT: usize = 6;

/// A virtio NIC.
pub struct Net {
    features: u64,
    queue_sizes: Vec<u16>,
    config: [u8; 12],
    /// One per queue pair.
    workers: Vec<Worker>,
    /// How many pairs are in use, and how many the next activation begins with.
    attached: Arc<AtomicUsize>,
    first_attached: usize,
    /// It came from elsewhere, and switches learn where addresses are from who speaks: the driver is asked to, until it says that it has.
    announce: Arc<AtomicBool>,
    /// All that is written to guest memory has to be marked there.
    tracked: Arc<AtomicBool>,
    /// The host's kernel can carry frames.
    has_vhost: bool,
    link: Link,
    /// The link status that the driver sees.
    disconnected: bool,
    counters: Arc<NetCounters>,
    limits: [LimitSetter; 2],
}

impl Net {
    /// An idle NIC with a queue pair for each queue of its connection.
    pub fn new(config: &NetConfig, backends: Vec<Arc<dyn NetBackend>>) -> io::Result<Self> {
        let pairs = backends.len();
        if !(1..=PAIRS_MAX).contains(&pairs) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("a NIC cannot have {pairs} queue pairs"),
            ));
        }
        let counters = Arc::new(NetCounters::new(&config.id));
        // Of the NIC, not of each pair.
        let rates = [&config.receive_limits, &config.transmit_limits];
        let [receive, transmit] = counters.throttles(rates, Clock::monotonic())?;
        let attached = Arc::new(AtomicUsize::new(1));
        let announce = Arc::new(AtomicBool::new(false));
        let tracked = Arc::new(AtomicBool::new(false));
        let has_vhost = backends.iter().any(|backend| backend.vhost().is_some());
        let link = backends[0].link();
        let mut all = Some(Pairs::new(
            backends.clone(),
            attached.clone(),
            announce.clone(),
        ));
        let workers = backends
            .into_iter()
            .map(|backend| {
                let throttles = [receive.share()?, transmit.share()?];
                let (pairs, tracked) = (all.take(), tracked.clone());
                let worker = NetWorker::new(backend, pairs, tracked, counters.clone(), throttles);
                event_loop::spawn(ThreadKind::Worker, &format!("nic-{}", config.id), worker)
            })
            .collect::<io::Result<_>>()?;
        Ok(Self {
            features: offered(config, pairs),
            queue_sizes: vec![QUEUE_SIZE; 2 * pairs + 1],
            config: config_bytes(config, pairs as u16),
            workers,
            attached,
            first_attached: 1,
            announce,
            tracked,
            has_vhost,
            disconnected: link.is_down(),
            link,
            counters,
            limits: [receive.setter(), transmit.setter()],
        })
    }
}

impl Net {
    /// Gives a new NIC the queue sizes of a machine type. From `q35-lqx-4` on, an MTU of 65535 means
    /// that none is offered: the driver starts with 1500, and the guest can raise it.
    pub(crate) fn for_machine(mut self, machine: MachineType) -> Self {
        if machine >= MachineType::Q35Lqx2 {
            for pair in self.queue_sizes.chunks_exact_mut(2) {
                pair[0] = RECEIVE_QUEUE_SIZE;
            }
        }
        if machine >= MachineType::Q35Lqx4 && self.config[10..] == u16::MAX.to_le_bytes() {
            self.features &= !MTU;
        }
        self
    }

    /// The ways to change the limits of what it receives and of what it sends.
    pub fn limits(&self) -> [LimitSetter; 2] {
        self.limits.clone()
    }
}

fn offered(config: &NetConfig, pairs: usize) -> u64 {
    let mut features = feature::COMMON | MAC | STATUS | MERGEABLE | CONTROL | GUEST_ANNOUNCE;
    features |= CSUM | HOST_TSO4 | HOST_TSO6 | HOST_ECN;
    features |= GUEST_CSUM | GUEST_TSO4 | GUEST_TSO6 | GUEST_ECN;
    if config.mtu != 0 {
        features |= MTU;
    }
    if pairs > 1 {
        features |= MULTI_QUEUE;
    }
    features
}

/// `struct virtio_net_config` (virtio 1.3 §5.1.4), as far as features are offered for it.
fn config_bytes(config: &NetConfig, pairs: u16) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..6].copy_from_slice(&config.mac);
    bytes[8..10].copy_from_slice(&pairs.to_le_bytes());
    bytes[10..].copy_from_slice(&config.mtu.to_le_bytes());
    bytes
}

/// What a driver that accepted `features` can do with received frames.
pub(super) fn offloads(features: u64) -> Offloads {
    Offloads {
        checksum: features & GUEST_CSUM != 0,
        tcp4: features & GUEST_TSO4 != 0,
        tcp6: features & GUEST_TSO6 != 0,
        ecn: features & GUEST_ECN != 0,
    }
}

/// Which pair's worker serves queue `index`, for a driver that knows `pairs` pairs (virtio 1.3 §5.1.2).
fn worker_of(index: u16, pairs: usize) -> Option<usize> {
    let pair = usize::from(index / 2);
    match index {
        control if usize::from(control) == 2 * pairs => Some(0),
        _ if pair < pairs => Some(pair),
        _ => None,
    }
}

/// What is saved of [`Net`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetState {
    /// How many queue pairs the driver uses.
    pairs: usize,
    /// Whether the driver last saw the link down.
    #[serde(default, skip_serializing_if = "is_default")]
    disconnected: bool,
}

impl Persist for Net {
    type State = NetState;

    fn save(&mut self) -> Result<NetState, SavePartError> {
        let pairs = self.attached.load(Ordering::SeqCst);
        self.first_attached = pairs;
        Ok(NetState {
            pairs,
            disconnected: self.disconnected,
        })
    }

    fn restore(&mut self, state: NetState) -> Result<(), RestorePartError> {
        if !(1..=self.workers.len()).contains(&state.pairs) {
            return Err(RestorePartError::Sense(
                "more queue pairs are active than the NIC has",
            ));
        }
        self.first_attached = state.pairs;
        self.disconnected = state.disconnected;
        // The driver hears of it when it goes on: it looks at the configuration then.
        self.announce.store(true, Ordering::SeqCst);
        Ok(())
    }
}

impl VirtioDevice for Net {
    fn kind(&self) -> DeviceKind {
        DeviceKind::Net
    }

    fn features(&self) -> u64 {
        self.features
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn config_read(&self, offset: u64, data: &mut [u8]) {
        let mut config = self.config;
        if !self.disconnected {
            config[STATUS_AT] |= LINK_UP;
        }
        if self.announce.load(Ordering::SeqCst) {
            config[STATUS_AT] |= ANNOUNCE;
        }
        read_config_bytes(&config, offset, data);
    }

    fn interrupts_directly(&self) -> bool {
        self.has_vhost
    }

    fn track(&mut self, tracked: bool) -> bool {
        self.tracked.store(tracked, Ordering::SeqCst);
        self.has_vhost
    }

    fn follow_link(&mut self) -> bool {
        let before = std::mem::replace(&mut self.disconnected, self.link.is_down());
        before != self.disconnected
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let Activation {
            mem,
            features,
            queues,
            interrupt,
        } = activation;
        let attached = std::mem::replace(&mut self.first_attached, 1);
        self.attached.store(attached, Ordering::SeqCst);
        let pairs = if features & MULTI_QUEUE != 0 {
            self.workers.len()
        } else {
            1
        };
        let mut shares: Vec<Vec<ActiveQueue>> = self.workers.iter().map(|_| Vec::new()).collect();
        for queue in queues {
            let share = worker_of(queue.index, pairs).and_then(|worker| shares.get_mut(worker));
            if let Some(share) = share {
                share.push(queue);
            }
        }
        // A pair is both or nothing, and the first one is not optional. Queues come by ascending index, so what follows
        // a pair in the first worker's share is the control queue.
        for (pair, share) in (0_u16..).zip(&shares) {
            let has = |index| share.iter().any(|queue| queue.index == index);
            for index in [2 * pair, 2 * pair + 1] {
                if !has(index) && (pair == 0 || !share.is_empty()) {
                    return Err(ActivateError::QueueMissing { index });
                }
            }
        }
        for (worker, queues) in self
            .workers
            .iter_mut()
            .zip(shares)
            .filter(|(_, queues)| !queues.is_empty())
        {
            worker.start(Activation {
                mem: mem.clone(),
                features,
                queues,
                interrupt: interrupt.clone(),
            })?;
        }
        Ok(())
    }

    fn begin_stop(&mut self) {
        self.workers.iter_mut().for_each(Worker::begin_stop);
    }

    fn stop(&mut self) -> Vec<ActiveQueue> {
        let queues = stop_all(&mut self.workers);
        if queues.is_empty() {
            // What an earlier driver used says nothing of the next one.
            self.attached.store(1, Ordering::SeqCst);
        }
        queues
    }

    fn part(&mut self) -> Option<&mut dyn Part> {
        Some(self)
    }

    fn counters(&self) -> Vec<(&'static str, Counter)> {
        self.counters.list()
    }
}
