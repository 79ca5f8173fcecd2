//! What copying guest memory costs: encrypted bytes per CPU second beside QEMU's multifd with TLS,
//! and the dirty log of large guests. Needs no KVM.
//!
//! `cargo bench --workspace --bench copy [-- FILTER [MIB [RUNS]]]`. Both ends run on this machine,
//! over loopback TCP, and their CPU time is added. The contestants alternate. The destination is
//! shared memory, whose allocation is a large part of the cost without huge pages, so it is measured
//! both empty and allocated. The transports are the daemon's own code.
#![allow(clippy::unwrap_used, reason = "a benchmark ends at its first error")]

#[path = "../../../hostd/cluster/src/peers/streams/kernel_tls.rs"]
mod kernel_tls;
mod qemu;
#[path = "../../../hostd/cluster/src/peers/streams/relay.rs"]
#[allow(dead_code, reason = "the daemon uses the rest")]
mod relay;

use std::collections::BTreeMap;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use vm_memory::{Bytes, GuestAddress};
use vmm::dirty::backlog::Backlog;
use vmm::dirty::pages::PAGE;
use vmm::dirty::{GuestLog, Logged, Tracker};
use vmm::machine::RamRange;
use vmm::memory::{self, GuestMemory};
use vmm::migration::measurement::Copy;

const MIB: u64 = 1 << 20;
const ROUNDS: [&str; 3] = ["empty destination", "allocated", "every third page"];
const STREAMS: usize = 2;
const CONTESTANTS: [&str; 6] = [
    "unencrypted",
    "relay, AES",
    "relay, ChaCha20",
    "kernel TLS, AES",
    "kernel TLS, ChaCha20",
    "QEMU multifd, AES",
];

/// Stands in for KVM, which copies its whole bitmap at each request.
struct Log {
    range: RamRange,
    words: Mutex<Vec<u64>>,
}

impl Log {
    fn with_memory(size: u64) -> (Arc<GuestMemory>, Arc<Self>) {
        let range = RamRange { start: 0, size };
        let log = Self {
            range,
            words: Mutex::new(vec![u64::MAX; (size / PAGE / 64) as usize]),
        };
        (Arc::new(memory::create(&[range]).unwrap()), Arc::new(log))
    }

    fn dirty_every(&self, pages: usize) {
        let mut words = self.words.lock().unwrap();
        for page in (0..words.len() * 64).step_by(pages) {
            words[page / 64] |= 1 << (page % 64);
        }
    }
}

impl GuestLog for Log {
    fn start(&self) -> io::Result<()> {
        Ok(())
    }

    fn stop(&self) {}

    fn there(&self) -> Vec<RamRange> {
        vec![self.range]
    }

    fn take(&self) -> io::Result<Vec<Logged>> {
        let mut words = self.words.lock().unwrap();
        let pages = words.clone();
        for word in words.iter_mut().filter(|word| **word != 0) {
            *word = 0;
        }
        Ok(vec![Logged { start: 0, pages }])
    }

    fn peek(&self, buffer: &mut Vec<u64>, found: &mut dyn FnMut(u64, &[u64])) -> io::Result<()> {
        buffer.clone_from(&self.words.lock().unwrap());
        found(0, buffer);
        Ok(())
    }

    fn clear(&self, start: u64, pages: &[u64]) -> io::Result<()> {
        let words = &mut self.words.lock().unwrap()[(start / PAGE / 64) as usize..];
        std::iter::zip(words, pages).for_each(|(word, bits)| *word &= !bits);
        Ok(())
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

fn private_mib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mut words = status.split_once("RssAnon:").unwrap().1.split_whitespace();
    words.next().unwrap().parse::<f64>().unwrap() / 1024.0
}

/// One MiB without a zero page.
fn block() -> Vec<u8> {
    (0..MIB).map(|at| (at % 251 + 1) as u8).collect()
}

fn handshake(contestant: &str, sockets: &mut [TcpStream; 2]) -> [Connection; 2] {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites = match contestant.ends_with("AES") {
        true => vec![cipher_suite::TLS13_AES_256_GCM_SHA384],
        false => vec![cipher_suite::TLS13_CHACHA20_POLY1305_SHA256],
    };
    let (provider, versions) = (Arc::new(provider), [&rustls::version::TLS13]);
    let identity = rcgen::generate_simple_self_signed(["host".to_owned()]).unwrap();
    let key = identity.signing_key.serialize_der().try_into().unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let client = client.with_protocol_versions(&versions).unwrap();
    let mut client = client.with_root_certificates(roots).with_no_client_auth();
    let server = ServerConfig::builder_with_provider(provider);
    let server = server.with_protocol_versions(&versions).unwrap();
    let chain = vec![identity.cert.der().clone()];
    let server = server.with_no_client_auth().with_single_cert(chain, key);
    let mut server = server.unwrap();
    (
        client.enable_secret_extraction,
        server.enable_secret_extraction,
    ) = (true, true);
    server.send_tls13_tickets = 0;
    let client = ClientConnection::new(Arc::new(client), "host".try_into().unwrap());
    let server = ServerConnection::new(Arc::new(server));
    let mut ends: [Connection; 2] = [client.unwrap().into(), server.unwrap().into()];
    std::thread::scope(|scope| {
        for (tls, socket) in ends.iter_mut().zip(sockets) {
            scope.spawn(|| tls.complete_io(socket).unwrap());
        }
    });
    ends
}

fn connect(contestant: &str, relays: &mut Vec<relay::Relay>) -> (OwnedFd, OwnedFd) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut sockets = [near, listener.accept().unwrap().0];
    sockets.iter().for_each(|it| it.set_nodelay(true).unwrap());
    if contestant == "unencrypted" {
        return sockets.map(OwnedFd::from).into();
    }
    let ([client, server], [near, far]) = (handshake(contestant, &mut sockets), sockets);
    let convert = |(socket, tls)| {
        if contestant.starts_with("kernel") {
            kernel_tls::attach(&socket, tls).unwrap();
            return socket.into();
        }
        let (socket, relay) = relay::Relay::start(socket, tls, |_| {}).unwrap();
        relays.push(relay);
        socket
    };
    [(near, client), (far, server)].map(convert).into()
}

/// MiB per CPU second in each of the [`ROUNDS`].
fn copy(contestant: &str, from: &Arc<GuestMemory>, log: &Arc<Log>) -> [f64; 3] {
    let (to, mut relays) = (Log::with_memory(log.range.size).0, Vec::new());
    let sockets = (0..STREAMS).map(|_| connect(contestant, &mut relays));
    let source = (Arc::clone(from), log.clone() as Arc<dyn GuestLog>);
    let mut copy = Copy::start(source, Arc::clone(&to), sockets.collect()).unwrap();
    let rates = [1, 1, 3].map(|pages| {
        log.dirty_every(pages);
        let before = cpu_time();
        let bytes = copy.round().unwrap();
        (bytes / MIB) as f64 / (cpu_time() - before).as_secs_f64()
    });
    let mut last = vec![0; MIB as usize];
    let address = GuestAddress(log.range.size - MIB);
    to.read_slice(&mut last, address).unwrap();
    assert!(last == block());
    rates
}

fn summary(values: &mut [f64]) -> String {
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [0, values.len() / 2, values.len() - 1].map(|at| values[at]);
    format!("{median:.0} ({low:.0} to {high:.0})")
}

fn compare(filter: &str, mib: u64, runs: u64) {
    let mut contestants = CONTESTANTS.to_vec();
    contestants.retain(|name| filter.split('|').any(|part| name.contains(part)));
    if let Err(error) = kernel_tls::probe(true) {
        println!("SKIP: kernel TLS: {error}");
        contestants.retain(|name| !name.starts_with("kernel"));
    }
    let ((from, log), block) = (Log::with_memory(mib * MIB), block());
    for start in (0..mib * MIB).step_by(block.len()) {
        from.write_slice(&block, GuestAddress(start)).unwrap();
    }
    let mut rates: BTreeMap<_, Vec<f64>> = BTreeMap::new();
    for contestant in (0..runs).flat_map(|_| &contestants) {
        let measured = match contestant.starts_with("QEMU") {
            true => [false, true]
                .map(|is_allocated| qemu::migrate(mib, &block, STREAMS, is_allocated))
                .map(|time| mib as f64 / time.as_secs_f64())
                .to_vec(),
            false => copy(contestant, &from, &log).to_vec(),
        };
        for (round, rate) in ROUNDS.into_iter().zip(measured) {
            rates.entry((round, contestant)).or_default().push(rate);
        }
        // Lets the threads of that run exit and free their memory.
        std::thread::sleep(Duration::from_millis(300));
    }
    for ((round, contestant), rates) in &mut rates {
        println!(
            "{round}, {contestant}: {} MiB per CPU second",
            summary(rates)
        );
    }
}

/// The last round's bookkeeping for 256 scattered pages, and the memory that tracking takes.
fn dirty_log() {
    for gib in [1, 256, 1024] {
        let (memory, log) = Log::with_memory(gib << 30);
        let time = |work: &mut dyn FnMut() -> usize| {
            let mut micros = [(); 9].map(|()| {
                log.dirty_every((gib << 10) as usize);
                let started = Instant::now();
                assert_eq!(work(), 256);
                started.elapsed().as_secs_f64() * 1e6
            });
            summary(&mut micros)
        };
        let sweep = |backlog: &mut Backlog| {
            let batches = std::iter::repeat_with(|| backlog.claim().unwrap().len());
            batches.take_while(|runs| *runs > 0).sum::<usize>()
        };
        let before = private_mib();
        let mut backlog = Backlog::start(Arc::clone(&memory), log.clone()).unwrap();
        backlog.collect().unwrap();
        let usual = private_mib() - before;
        sweep(&mut backlog);
        log.dirty_every(4096);
        backlog.collect().unwrap();
        let worst = private_mib() - before;
        sweep(&mut backlog);
        let last = time(&mut || {
            backlog
                .collect_final()
                .map(|()| sweep(&mut backlog))
                .unwrap()
        });
        drop(backlog);
        let mut tracker = Tracker::start(memory, log.clone()).unwrap();
        tracker.round().unwrap();
        let whole = time(&mut || tracker.round().unwrap().runs().count());
        println!(
            "{gib} GiB: last round {last} µs, with whole bitmaps {whole} µs; \
             {usual:.0} MiB of memory, {worst:.0} MiB with a dirty page in every 16 MiB"
        );
    }
}

fn main() {
    let mut arguments = std::env::args().skip(1).filter(|it| !it.starts_with("--"));
    let filter = arguments.next().unwrap_or_default();
    let [mib, runs] =
        [512, 5].map(|usual| arguments.next().map_or(usual, |it| it.parse().unwrap()));
    if "dirty log".contains(&filter) {
        dirty_log();
    }
    if filter != "dirty log" {
        compare(&filter, mib, runs);
    }
}
