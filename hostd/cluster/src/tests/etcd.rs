//! Our log beside etcd's, on the same disk: values of 256 bytes, one client and 64, one member and three on loopback. On request,
//! `make bench-cluster`; `docs/benchmarks/cluster.md` says what came of it.

use std::path::Path;
use std::process::{Child, Command as Process, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use super::lab::{Host, inventory};
use crate::Cluster;
use api::ids::HostId;
use api::units::Millis;
use hostd_state::{Command, Meta};

const VALUE_LEN: usize = 256;
/// Each measurement.
const FOR: Duration = Duration::from_secs(5);
/// For a server to come up.
const WITHIN: Duration = Duration::from_secs(30);

/// Something that keeps a value once it says so.
trait Store: Clone + Send + 'static {
    fn put(&mut self, client: usize, value: String) -> impl Future<Output = ()> + Send;
}

#[derive(Clone)]
struct Ours {
    cluster: Cluster,
    host: HostId,
}

impl Store for Ours {
    async fn put(&mut self, _: usize, version: String) {
        let put = Command::HostRegister {
            host: self.host,
            name: "host-1".parse().unwrap(),
            version,
            inventory: inventory(),
            fingerprint: String::new(),
        };
        let told = self.cluster.propose(Meta::host(Millis(1)), put);
        told.await.unwrap();
    }
}

#[derive(Clone)]
struct Etcd(SendRequest<Full<Bytes>>);

impl Etcd {
    async fn connect(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream.set_nodelay(true).ok()?;
        let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .ok()?;
        tokio::spawn(connection);
        Some(Self(sender))
    }

    /// `Put` of its `rpc.proto`, by gRPC; whether it was done.
    async fn try_put(&mut self, key: &str, value: &str) -> Option<()> {
        let mut message = Vec::new();
        for (field, text) in [(0x0a, key), (0x12, value)] {
            message.push(field);
            let len = text.len();
            match len < 128 {
                true => message.push(len as u8),
                false => message.extend([(len % 128) as u8 | 128, (len / 128) as u8]),
            }
            message.extend(text.as_bytes());
        }
        let mut body = vec![0];
        body.extend((message.len() as u32).to_be_bytes());
        body.extend(message);
        let request = Request::post("http://etcd/etcdserverpb.KV/Put")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::new(body.into()))
            .unwrap();
        let answer = self.0.send_request(request).await.ok()?;
        let answer = answer.into_body().collect().await.ok()?;
        let status = answer.trailers()?.get("grpc-status")?;
        (status == "0").then_some(())
    }
}

impl Store for Etcd {
    async fn put(&mut self, client: usize, value: String) {
        let key = format!("key-{client}");
        self.try_put(&key, &value).await.unwrap();
    }
}

/// Members of a cluster of etcd. Dropped, they end.
struct Members {
    children: Vec<Child>,
    ports: Vec<u16>,
}

impl Drop for Members {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Members {
    async fn start(dir: &Path, count: usize) -> Self {
        let ports =
            Vec::from_iter((0..2 * count).map(|_| hostd_testing::ports::reserve(0).unwrap()));
        let (clients, peers) = ports.split_at(count);
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let named = |(at, port): (usize, &u16)| format!("m{at}={}", url(port));
        let all: Vec<String> = peers.iter().enumerate().map(named).collect();
        let start = |at: usize| {
            let (client, peer) = (url(&clients[at]), url(&peers[at]));
            let mut etcd = Process::new("etcd");
            etcd.args(["--name", &format!("m{at}"), "--log-level", "error"]);
            etcd.arg("--data-dir").arg(dir.join(format!("m{at}")));
            etcd.args([
                "--listen-client-urls",
                &client,
                "--advertise-client-urls",
                &client,
            ]);
            etcd.args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &peer,
            ]);
            etcd.args(["--initial-cluster", &all.join(",")]);
            etcd.stdout(Stdio::null()).stderr(Stdio::null());
            etcd.spawn().expect("`etcd` is installed: `make deps`")
        };
        Self {
            children: (0..count).map(start).collect(),
            ports: clients.to_vec(),
        }
    }

    /// The one that answers soonest: it leads.
    async fn quickest(&self) -> Etcd {
        let mut quickest: Option<(Duration, Etcd)> = None;
        for port in &self.ports {
            let since = Instant::now();
            let mut etcd = loop {
                if let Some(mut etcd) = Etcd::connect(*port).await
                    && etcd.try_put("up", "up").await.is_some()
                {
                    break etcd;
                }
                assert!(since.elapsed() < WITHIN, "etcd does not come up");
                tokio::time::sleep(Duration::from_millis(50)).await;
            };
            let began = Instant::now();
            for _ in 0..200 {
                etcd.try_put("up", "up").await.unwrap();
            }
            let took = began.elapsed();
            if quickest.as_ref().is_none_or(|(other, _)| took < *other) {
                quickest = Some((took, etcd));
            }
        }
        quickest.unwrap().1
    }
}

/// Puts by so many clients, each the next one when the last is done.
async fn measure(name: &str, store: &impl Store, clients: usize) {
    let client = |client: usize| {
        let mut store = store.clone();
        tokio::spawn(async move {
            let (began, mut took) = (Instant::now(), Vec::new());
            while began.elapsed() < FOR {
                let value = format!("{client:08}{:0len$}", took.len(), len = VALUE_LEN - 8);
                let before = Instant::now();
                store.put(client, value).await;
                took.push(before.elapsed());
            }
            took
        })
    };
    let clients: Vec<_> = (0..clients).map(client).collect();
    let count = clients.len();
    let mut all = Vec::new();
    for client in clients {
        all.extend(client.await.unwrap());
    }
    all.sort_unstable();
    let at = |percent: usize| all[(all.len() - 1) * percent / 100];
    println!(
        "{name}, {count} clients: {:.0} puts a second, median {:.2?}, 99th percentile {:.2?}",
        all.len() as f64 / FOR.as_secs_f64(),
        at(50),
        at(99)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "on request: `make bench-cluster`"]
async fn figures_beside_etcd() {
    let dir = tempfile::tempdir().unwrap();
    for members in [1, 3] {
        // Like etcd, each cluster size starts with an empty log.
        let first = Host::found(1).await;
        let ours = Ours {
            cluster: first.cluster.clone(),
            host: first.id,
        };
        let more = if members == 3 {
            let second = first.join(2).await;
            let third = first.join(3).await;
            first.voters([1, 2, 3]).await;
            vec![second, third]
        } else {
            vec![]
        };
        assert!(first.leads());
        for clients in [1, 64] {
            measure(&format!("ours, {members} members"), &ours, clients).await;
        }
        // They are quiet while etcd is measured, but for their heartbeats.
        let etcd = Members::start(&dir.path().join(members.to_string()), members).await;
        let leader = etcd.quickest().await;
        for clients in [1, 64] {
            measure(&format!("etcd, {members} members"), &leader, clients).await;
        }
        for host in more.into_iter().chain([first]) {
            host.off().await;
        }
    }
}
