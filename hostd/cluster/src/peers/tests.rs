//! Two hosts over the loopback: streams, upgrades, kept connections, and the end of trust.

use std::io::{Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api::ids::HostId;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::any;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::{StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::streams::{Offer, Relay, Terms};
use super::tunnel::{Tunnel, TunnelOptions};
use super::*;
use crate::ciphers::Cipher;
use crate::listener::Limits;
use crate::origin::Origin;

/// A host that serves others, and who they are.
struct Served {
    peers: Peers,
    peer: Peer,
    _serving: DropGuard,
}

async fn serve(router: Router) -> Served {
    let peers = Peers::ephemeral(HostId::mint()).unwrap();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let peer = Peer {
        address: listener.local_addr().unwrap(),
        key: peers.key().to_owned(),
    };
    let shutdown = CancellationToken::new();
    let server = PeerServer {
        listener,
        router,
        limits: Limits::default(),
        metrics: Metrics::default(),
        shutdown: shutdown.clone(),
    };
    let serving = peers.clone();
    tokio::spawn(async move { serving.serve(server).await });
    Served {
        peers,
        peer,
        _serving: shutdown.drop_guard(),
    }
}

/// Makes these the members, as all of them see it.
fn introduce(members: &[&Served]) {
    for one in members {
        let member = |served: &&Served| (served.peers.host(), served.peer.clone());
        one.peers.introduce(Introduction {
            members: members.iter().map(member).collect(),
            revision: None,
        });
    }
}

fn get(path: &str) -> Request {
    Request::get(path).body(Body::empty()).unwrap()
}

/// Says who asks.
fn who() -> Router {
    let says = |Extension(from): Extension<Origin>| async move { from.to_string() };
    Router::new().route("/who", any(says))
}

async fn text(reply: hyper::Response<hyper::body::Incoming>) -> String {
    let bytes = reply.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[tokio::test]
async fn bodies_stream_both_ways_at_once() {
    let echo = Router::new().route(
        "/echo",
        any(|request: Request| async { request.into_body() }),
    );
    let (one, other) = (serve(Router::new()).await, serve(echo).await);
    introduce(&[&one, &other]);
    let (say, said) = mpsc::channel::<Bytes>(1);
    let said = stream::unfold(said, |mut said| async {
        let next = said.recv().await?;
        Some((Ok::<_, std::io::Error>(next), said))
    });
    let request = Request::post("/echo")
        .body(Body::from_stream(said))
        .unwrap();
    let reply = one.peers.send(other.peers.host(), request).await.unwrap();
    let mut heard = reply.into_body().into_data_stream();
    for word in ["first", "second"] {
        say.send(word.into()).await.unwrap();
        assert_eq!(heard.next().await.unwrap().unwrap(), word);
    }
    drop(say);
    assert!(heard.next().await.is_none());
}

#[tokio::test]
async fn a_short_call_does_not_wait_behind_a_long_one() {
    let (arrive, mut arrived) = mpsc::unbounded_channel();
    // The unread body uses up the flow-control window of its connection.
    let hold = move |request: Request| {
        arrive.send(request).unwrap();
        std::future::pending::<StatusCode>()
    };
    let router = Router::new()
        .route("/hold", any(hold))
        .route("/echo", any(|body: Bytes| async move { body }));
    let (one, other) = (serve(Router::new()).await, serve(router).await);
    introduce(&[&one, &other]);
    let (peers, host) = (one.peers.clone(), other.peers.host());
    let long = Bytes::from(vec![0_u8; 4 << 20]);
    let long = tokio::spawn(async move { peers.call(host, "/hold", long).await });
    let _unread: Request = arrived.recv().await.unwrap();

    let body = Bytes::from_static(b"heartbeat");
    let short = one.peers.call(host, "/echo", body.clone());
    let echoed = tokio::time::timeout(std::time::Duration::from_secs(30), short).await;
    assert_eq!(echoed.unwrap(), Ok(body));
    assert!(!long.is_finished());
}

#[tokio::test]
async fn a_connection_can_become_something_else() {
    let shout = |mut request: Request| async move {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let mut word = [0; 5];
            stream.read_exact(&mut word).await.unwrap();
            let word = word.to_ascii_uppercase();
            stream.write_all(&word).await.unwrap();
        });
        let reply = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS);
        let reply = reply.header(header::UPGRADE, "shout");
        reply
            .header(header::CONNECTION, "upgrade")
            .body(Body::empty())
            .unwrap()
    };
    let shout = Router::new().route("/shout", any(shout));
    let (one, other) = (serve(Router::new()).await, serve(shout).await);
    introduce(&[&one, &other]);
    let mut request = get("/shout");
    let headers = request.headers_mut();
    headers.insert(header::UPGRADE, "shout".parse().unwrap());
    headers.insert(header::CONNECTION, "upgrade".parse().unwrap());
    let mut reply = one.peers.send(other.peers.host(), request).await.unwrap();
    assert_eq!(reply.status(), StatusCode::SWITCHING_PROTOCOLS);
    let mut stream = TokioIo::new(hyper::upgrade::on(&mut reply).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut heard = [0; 5];
    stream.read_exact(&mut heard).await.unwrap();
    assert_eq!(&heard, b"HELLO");
}

#[tokio::test]
async fn a_removed_host_is_refused_on_the_connection_it_has() {
    let (one, other) = (serve(Router::new()).await, serve(who()).await);
    introduce(&[&one, &other]);
    let host = other.peers.host();
    let said = text(one.peers.send(host, get("/who")).await.unwrap()).await;
    assert_eq!(said, format!("host {}", one.peers.host()));
    introduce(&[&other]);
    let reply = one.peers.send(host, get("/who")).await.unwrap();
    assert_eq!(reply.status(), StatusCode::FORBIDDEN);
    let called = one.peers.call(host, "/who", Bytes::new()).await;
    assert!(called.is_err(), "{called:?}");
    // Nor does anybody speak to it any more.
    let spoken = other
        .peers
        .call(one.peers.host(), "/who", Bytes::new())
        .await;
    assert_eq!(spoken, Err(PeerError::Unknown(one.peers.host())));
}

#[tokio::test]
async fn a_host_with_another_key_at_the_same_address_is_not_spoken_with() {
    let asked = Arc::new(AtomicUsize::new(0));
    let counts = asked.clone();
    let count = move || async move { counts.fetch_add(1, Ordering::SeqCst).to_string() };
    let trap = Router::new().route("/who", any(count));
    let (one, other) = (serve(Router::new()).await, serve(trap).await);
    introduce(&[&one, &other]);
    let impostor = Introduction {
        members: vec![(
            other.peers.host(),
            Peer {
                key: "0".repeat(64),
                ..other.peer.clone()
            },
        )],
        revision: None,
    };
    one.peers.introduce(impostor);
    let refused = one.peers.send(other.peers.host(), get("/who")).await;
    assert!(
        matches!(refused, Err(PeerError::Unreachable { .. })),
        "{refused:?}"
    );
    assert_eq!(asked.load(Ordering::SeqCst), 0);
}

const RELAYED: Offer = Offer {
    streams: 1,
    kernel_tls: false,
};

/// The two ends of a new tunnel, each with the terms that its host derived.
async fn tunnel(from: &Served, to: &Served, offer: Offer, cipher: Cipher) -> [(Tunnel, Terms); 2] {
    let mut listener = to
        .peers
        .listen_with_offer(from.peers.host(), "test", Some(offer));
    let options = TunnelOptions {
        address: None,
        offer: Some(offer),
        cipher,
    };
    let opened = from
        .peers
        .open_tunnel_with(to.peers.host(), "test", options);
    let ends = [
        opened.await.unwrap(),
        listener.accept_with_offer().await.unwrap(),
    ];
    ends.map(|(tunnel, other)| (tunnel, offer.agree(other).unwrap()))
}

/// A socket for a process, and its relay.
fn socket(host: &Served, (tunnel, terms): (Tunnel, Terms)) -> (std::fs::File, Option<Relay>) {
    let (socket, relay) = host.peers.tunnel_socket(tunnel, terms).unwrap();
    rustix::io::ioctl_fionbio(&socket, false).unwrap();
    (socket.into(), relay)
}

/// Sends this many MiB through a relayed tunnel and returns the number of bytes that arrive.
async fn transfer(from: &Served, to: &Served, mib: usize) -> usize {
    let [near, far] = tunnel(from, to, RELAYED, Cipher::Fastest).await;
    let ((mut sender, _near), (mut receiver, _far)) = (socket(from, near), socket(to, far));
    let (block, mut buffer) = (vec![7; 1 << 20], vec![0; 1 << 20]);
    std::thread::spawn(move || (0..mib).for_each(|_| sender.write_all(&block).unwrap()));
    let reads = std::iter::repeat_with(move || receiver.read(&mut buffer).unwrap());
    tokio::task::spawn_blocking(|| reads.take_while(|length| *length > 0).sum())
        .await
        .unwrap()
}

#[tokio::test]
async fn a_tunnel_admits_only_the_expected_host_and_delivers_everything() {
    let (source, destination, third) = (serve(who()).await, serve(who()).await, serve(who()).await);
    introduce(&[&source, &destination, &third]);
    let _listener = destination
        .peers
        .listen_for_tunnels(source.peers.host(), "private");
    let refused = third
        .peers
        .open_tunnel_at(destination.peers.host(), None, "private")
        .await;
    assert!(matches!(refused, Err(PeerError::Refused { .. })));
    assert_eq!(transfer(&source, &destination, 3).await, 3 << 20);
}

/// The test blocks the only thread of its runtime, which a relay must not need.
#[tokio::test]
async fn a_relay_works_without_the_runtime_and_delivers_last_words() {
    let (source, destination) = (serve(who()).await, serve(who()).await);
    introduce(&[&source, &destination]);
    let [near, far] = tunnel(&source, &destination, RELAYED, Cipher::Fastest).await;
    assert_eq!([near.1.streams, far.1.streams], [1, 1]);
    let ((mut near, _relay), (mut far, _other)) =
        (socket(&source, near), socket(&destination, far));
    near.write_all(b"never read").unwrap();
    far.read_exact(&mut [0]).unwrap();
    far.write_all(b"reason").unwrap();
    drop(far);
    let mut words = [0; 6];
    near.read_exact(&mut words).unwrap();
    assert_eq!(&words, b"reason");
    assert_eq!(near.read(&mut words).unwrap_or(0), 0);
    while near.write_all(&[0; 4096]).is_ok() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_stream_ends_with_its_relay() {
    let (source, destination) = (serve(who()).await, serve(who()).await);
    introduce(&[&source, &destination]);
    let (peers, from) = (&destination.peers, source.peers.host());
    let offer = Offer::of_this_host(None).await.unwrap();
    let mut listener = peers.listen_with_offer(from, "test", Some(offer));
    let mut far = source
        .peers
        .open_tunnel_at(peers.host(), None, "test")
        .await
        .unwrap();
    let (accepted, _) = listener.accept_with_offer().await.unwrap();
    let terms = Terms {
        streams: 1,
        kernel_tls: false,
    };
    let (mut near, relay) = socket(&destination, (accepted, terms));
    near.write_all(b"!").unwrap();
    assert_eq!(far.read_u8().await.unwrap(), b'!');
    drop(relay);
    assert_eq!(near.read(&mut [0]).unwrap(), 0);
    assert!(far.read_u8().await.is_err());
}

#[tokio::test]
async fn kernel_tls_speaks_with_rustls_in_both_ciphers_and_fails_on_a_key_update() {
    let offer = Offer::of_this_host(None).await.unwrap();
    if !offer.kernel_tls {
        return println!("SKIP: the kernel has no TLS");
    }
    let (source, destination) = (serve(who()).await, serve(who()).await);
    introduce(&[&source, &destination]);
    let data: Vec<u8> = (0..100_000u32).map(|number| (number % 251) as u8).collect();
    for cipher in [Cipher::Fastest, Cipher::ChaCha20] {
        let [near, far] = tunnel(&source, &destination, offer, cipher).await;
        let (mut kernel, relay) = socket(&destination, far);
        assert!(relay.is_none());
        let (mut tcp, tls) = streams::dismantle(near.0).unwrap();
        let rustls::Connection::Client(mut tls) = tls else {
            panic!("the source dials");
        };
        tcp.set_nonblocking(false).unwrap();
        let mut library = rustls::Stream::new(&mut tls, &mut tcp);
        let mut echo = vec![0; data.len()];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut received = vec![0; data.len()];
                kernel.read_exact(&mut received).unwrap();
                kernel.write_all(&received).unwrap();
            });
            library.write_all(&data).unwrap();
            library.flush().unwrap();
            library.read_exact(&mut echo).unwrap();
        });
        assert!(echo == data);
        library.conn.refresh_traffic_keys().unwrap();
        library.write_all(b"new key").unwrap();
        library.flush().unwrap();
        let error = kernel.read(&mut echo).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: make bench-cluster"]
async fn figures_of_tunnel_throughput() {
    use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
    const MIB: usize = 2048;
    let rate = |started: std::time::Instant| MIB as f64 / started.elapsed().as_secs_f64();
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[1; 32]).unwrap());
    let (mut record, started) = (vec![0; 16 << 10], std::time::Instant::now());
    for _ in 0..MIB * 64 {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let _tag = key
            .seal_in_place_separate_tag(nonce, Aad::empty(), &mut record)
            .unwrap();
    }
    println!("AES-256-GCM on one core: {:.0} MiB/s", rate(started));
    let (source, destination) = (serve(who()).await, serve(who()).await);
    introduce(&[&source, &destination]);
    let started = std::time::Instant::now();
    assert_eq!(transfer(&source, &destination, MIB).await, MIB << 20);
    println!("relayed tunnel: {:.0} MiB/s", rate(started));
}
