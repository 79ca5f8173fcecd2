//! Decodes DHCP messages for the server and the client.
//!
//! `dhcproto` stops at the first malformed option and ignores overloaded fields, so it gets the
//! options one at a time.

use std::collections::BTreeMap;

use dhcproto::v4::{DhcpOption, Message};
use dhcproto::{Decodable as _, Decoder};

/// The fixed fields and the magic cookie (RFC 2131 §3).
const HEADER_LEN: usize = 240;
const COOKIE: [u8; 4] = [99, 130, 83, 99];
const OVERLOAD: u8 = 52;

/// Decodes a message about an Ethernet client, and skips malformed options.
pub(crate) fn decode(bytes: &[u8]) -> Option<Message> {
    let (header, field) = bytes.split_at_checked(HEADER_LEN)?;
    let mut message = Message::decode(&mut Decoder::new(header)).ok()?;
    let mut options = BTreeMap::new();
    collect(field, &mut options);
    // Options can continue in `file`, and then in `sname` (RFC 2131 §4.1).
    let overload = options.get(&OVERLOAD).and_then(|it| it.get(2).copied());
    for (bit, field) in [(1, 108..236), (2, 44..108)] {
        if overload.is_some_and(|it| it & bit != 0) {
            collect(&header[field], &mut options);
        }
    }
    // We use no other options, and the decoders of some assert their length.
    options.retain(|code, _| matches!(code, 1..=67 | 119 | 121));
    for parts in options.values() {
        if let Ok(option) = DhcpOption::decode(&mut Decoder::new(parts)) {
            message.opts_mut().insert(option);
        }
    }
    // `Message::chaddr` panics on lengths above 16.
    (header.ends_with(&COOKIE) && message.hlen() == 6).then_some(message)
}

/// Groups the encoded options by code. The parts of a long option need not be adjacent (RFC 3396).
fn collect(mut field: &[u8], options: &mut BTreeMap<u8, Vec<u8>>) {
    loop {
        field = match field {
            [0, rest @ ..] => rest,
            [code @ 1..=254, length, rest @ ..] if rest.len() >= usize::from(*length) => {
                let (option, rest) = field.split_at(usize::from(*length) + 2);
                options.entry(*code).or_default().extend(option);
                rest
            }
            _ => return,
        };
    }
}
