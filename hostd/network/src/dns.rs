//! The DNS server of a NAT network: answers VM names and forwards other queries to the host's
//! DNS servers, without a cache.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use hostd_sys::tasks::spawn;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::HostAddress;
use crate::dhcp_server::Scope;

/// The domain of VM names. `.internal` is reserved for private use.
pub(crate) const DOMAIN: &str = "vm.internal";
const PORT: u16 = 53;
const TTL_SECONDS: u32 = 30;
const DATAGRAM_MAX: usize = 4096;
/// Bounds the descriptors that a network's guests can occupy, per transport.
const IN_FLIGHT_MAX: usize = 64;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum Transport {
    Udp,
    Tcp,
}

#[derive(Clone)]
pub(crate) struct Resolver {
    pub(crate) scope: watch::Receiver<Arc<Scope>>,
    pub(crate) host: Arc<dyn HostAddress>,
}

impl Resolver {
    /// Serves queries that arrive on `bridge` until the task is aborted.
    pub(crate) async fn start(self, bridge: &str, address: Ipv4Addr) -> io::Result<JoinHandle<()>> {
        let udp = UdpSocket::bind((address, PORT)).await?;
        udp.bind_device(Some(bridge.as_bytes()))?;
        let tcp = TcpSocket::new_v4()?;
        tcp.set_reuseaddr(true)?;
        tcp.bind_device(Some(bridge.as_bytes()))?;
        tcp.bind((address, PORT).into())?;
        let tcp = tcp.listen(16)?;
        Ok(spawn(async move {
            tokio::join!(self.serve_udp(Arc::new(udp)), self.serve_tcp(tcp));
        }))
    }

    async fn serve_udp(&self, socket: Arc<UdpSocket>) {
        let mut tasks = JoinSet::new();
        loop {
            let mut query = Vec::with_capacity(DATAGRAM_MAX);
            let Ok((_, client)) = socket.recv_buf_from(&mut query).await else {
                sleep(UPSTREAM_TIMEOUT).await;
                continue;
            };
            wait_for_slot(&mut tasks).await;
            let (resolver, socket) = (self.clone(), Arc::clone(&socket));
            tasks.spawn(async move {
                socket
                    .send_to(&resolver.resolve(&query, Transport::Udp).await?, client)
                    .await
                    .ok()
            });
        }
    }

    async fn serve_tcp(&self, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(UPSTREAM_TIMEOUT).await;
                continue;
            };
            wait_for_slot(&mut tasks).await;
            tasks.spawn(timeout(
                CONNECTION_TIMEOUT,
                self.clone().serve_connection(stream),
            ));
        }
    }

    async fn serve_connection(self, mut stream: TcpStream) -> io::Result<()> {
        while let Some(reply) = self
            .resolve(&read_message(&mut stream).await?, Transport::Tcp)
            .await
        {
            write_message(&mut stream, &reply).await?;
        }
        Ok(())
    }

    async fn resolve(&self, bytes: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let request = parse_query(bytes)?;
        let local = answer_locally(&self.scope.borrow(), &request);
        if let Some(reply) = local {
            return reply.to_vec().ok();
        }
        for server in self.host.name_servers() {
            if let Ok(Ok(reply)) =
                timeout(UPSTREAM_TIMEOUT, forward(server, bytes, transport)).await
            {
                return Some(reply);
            }
        }
        response(&request, ResponseCode::ServFail).to_vec().ok()
    }
}

async fn wait_for_slot<T: 'static>(tasks: &mut JoinSet<T>) {
    if tasks.len() >= IN_FLIGHT_MAX {
        tasks.join_next().await;
    }
}

/// Accepts plain queries only: servers may trust the host's address for updates and zone transfers.
fn parse_query(bytes: &[u8]) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    let [query] = &message.queries[..] else {
        return None;
    };
    let is_plain = message.metadata.message_type == MessageType::Query
        && message.metadata.op_code == OpCode::Query
        && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    is_plain.then_some(message)
}

fn response(request: &Message, code: ResponseCode) -> Message {
    let mut reply = Message::error_msg(request.metadata.id, OpCode::Query, code);
    reply.metadata.recursion_desired = request.metadata.recursion_desired;
    reply.metadata.recursion_available = true;
    reply.queries.clone_from(&request.queries);
    reply
}

fn answer_locally(scope: &Scope, request: &Message) -> Option<Message> {
    let query = request.queries.first()?;
    let name = query.name.to_ascii().to_ascii_lowercase();
    let name = name
        .trim_end_matches('.')
        .strip_suffix(DOMAIN)?
        .strip_suffix('.')?;
    let Some(address) = scope.address_of_name(name) else {
        return Some(response(request, ResponseCode::NXDomain));
    };
    let mut reply = response(request, ResponseCode::NoError);
    reply.metadata.authoritative = true;
    if query.query_type == RecordType::A {
        reply.add_answer(Record::from_rdata(
            query.name.clone(),
            TTL_SECONDS,
            RData::A(address.into()),
        ));
    }
    Some(reply)
}

async fn forward(server: Ipv4Addr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    match transport {
        Transport::Tcp => {
            let mut stream = TcpStream::connect((server, PORT)).await?;
            write_message(&mut stream, query).await?;
            read_message(&mut stream).await
        }
        Transport::Udp => {
            // A new socket gives each query a random source port.
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
            socket.connect((server, PORT)).await?;
            socket.send(query).await?;
            let mut reply = Vec::with_capacity(DATAGRAM_MAX);
            socket.recv_buf(&mut reply).await?;
            Ok(reply)
        }
    }
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use hostd_state::rules::networks::Subnet;

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03WEB\x02vm\x08internal\0\0\x01\0\x01";

    #[test]
    fn updates_responses_and_zone_transfers_are_not_forwarded() {
        assert!(parse_query(QUERY).is_some());
        for (offset, value) in [(2, 5 << 3), (2, 0x80), (QUERY.len() - 3, 252)] {
            let mut bytes = QUERY.to_vec();
            bytes[offset] = value;
            assert!(parse_query(&bytes).is_none());
        }
    }

    #[test]
    fn every_single_byte_corruption_is_dropped_forwarded_or_answered_with_its_id() {
        let scope = Scope::new(Subnet::parse("10.77.0.0/24").unwrap(), &[]);
        for offset in 0..QUERY.len() {
            for value in 0..=255 {
                let mut bytes = QUERY.to_vec();
                bytes[offset] = value;
                if let Some(reply) = parse_query(&bytes).and_then(|it| answer_locally(&scope, &it))
                {
                    assert_eq!(reply.to_vec().unwrap()[..2], bytes[..2]);
                }
            }
        }
    }
}
