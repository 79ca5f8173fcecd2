//! Both directions of the protocol between a disk's copier and its source.

use std::io::Read;

use crate::disk::on_demand::wire::{Exchange, REQUEST_BYTES_MAX, Reply, Request};

pub(super) fn wire(data: &[u8]) {
    for bytes in data.as_chunks::<{ Request::BYTES }>().0 {
        if let Ok(request) = Request::decode(bytes) {
            assert!(request.encode() == *bytes && request.len <= REQUEST_BYTES_MAX);
        }
    }
    replies(&mut { data });
    // Random bytes are rarely a header, so also apply them as damage to valid replies.
    let mut stream = valid_stream();
    for [at, bits] in data.as_chunks::<2>().0.iter().take(data.len() % 4) {
        let at = usize::from(*at) % stream.len();
        stream[at] ^= bits;
    }
    let (head, tail) = stream.split_at(data.len() % stream.len());
    let count = replies(&mut head.chain(tail));
    assert!(count == 3 || stream != valid_stream());
}

/// An exchange with three requests of eight bytes.
fn exchange() -> Exchange {
    let mut exchange = Exchange::default();
    for offset in [0, 8, 16] {
        exchange.request(offset..offset + 8, false);
    }
    exchange
}

fn valid_stream() -> Vec<u8> {
    let replies = [Reply::Failed("busy"), Reply::Data(&[5; 8]), Reply::Zeroes];
    let mut stream = Vec::new();
    for (request, reply) in exchange().in_flight().iter().rev().zip(replies) {
        stream.extend_from_slice(&reply.header(request));
        stream.extend_from_slice(reply.payload());
    }
    stream
}

/// Returns how many replies were accepted. Each answers another request, with the right length.
fn replies(stream: &mut dyn Read) -> usize {
    let mut exchange = exchange();
    let mut answered = Vec::new();
    while let Ok((request, reply)) = exchange.receive(stream) {
        assert!(!matches!(reply, Reply::Data(data) if data.len() != 8));
        assert!(!answered.contains(&request.id));
        answered.push(request.id);
        exchange.consume();
    }
    answered.len()
}
