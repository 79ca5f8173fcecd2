//! Tests of the probes against servers on the loopback address.

use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::RecordType;

use super::*;

/// Probes a server that sends an unrelated packet, and then its reply.
async fn probe(probe: Probe, answer: impl Fn(&[u8]) -> Vec<u8>) -> io::Result<()> {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let serve = async {
        let mut request = [0; 512];
        let (len, client) = server.recv_from(&mut request).await.unwrap();
        for packet in [vec![1], answer(&request[..len])] {
            server.send_to(&packet, client).await.unwrap();
        }
    };
    tokio::join!(probe.run("127.0.0.1", port), serve).0
}

#[tokio::test]
async fn a_dns_server_that_refuses_queries_fails() {
    for (code, passes) in [
        (ResponseCode::NoError, true),
        (ResponseCode::Refused, false),
    ] {
        let result = probe(Probe::Dns, |request| {
            let query = Message::from_vec(request).unwrap();
            assert_eq!(query.queries[0].query_type, RecordType::SOA);
            Message::error_msg(query.metadata.id, OpCode::Query, code)
                .to_vec()
                .unwrap()
        });
        assert_eq!(result.await.is_ok(), passes, "{code}");
    }
}

#[tokio::test]
async fn an_unsynchronized_time_server_fails() {
    for (start, passes) in [([0x24, 2], true), ([0xe4, 2], false), ([0x24, 0], false)] {
        let result = probe(Probe::Ntp, |request| [&start[..], &request[2..]].concat());
        assert_eq!(result.await.is_ok(), passes, "{start:?}");
    }
}

#[tokio::test]
async fn a_host_passes_only_while_it_listens() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    Probe::Connect.run("127.0.0.1", port).await.unwrap_err();
    let _listener = socket.listen(1).unwrap();
    Probe::Connect.run("127.0.0.1", port).await.unwrap();
}

#[test]
fn the_echo_checksums_are_correct() {
    for packet in [ECHO, ECHO_REPLY] {
        let words = packet
            .chunks(2)
            .map(|it| u16::from_be_bytes([it[0], it[1]]));
        assert_eq!(words.sum::<u16>(), 0xffff);
    }
}
