//! Asks a portal whether it offers a target, without authenticating.
//!
//! open-iscsi reports a target that fails mutual CHAP with the same status as an unknown target.
//! The answer to the first request of a login (RFC 7143, section 11.12) tells them apart.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(5);
const HEADER_LEN: usize = 48;
/// An immediate login request.
const LOGIN_REQUEST: u8 = 0x43;
const LOGIN_RESPONSE: u8 = 0x23;
/// Of the random type, which open-iscsi does not use, so that none of its sessions is replaced.
const SESSION_ID: [u8; 6] = [0x80, b'l', b'q', b'x', 0, 0];

/// Begins a login and abandons it.
pub(super) fn is_offered(portal: SocketAddr, initiator: &str, target: &str) -> io::Result<bool> {
    let keys = format!(
        "InitiatorName={initiator}\0TargetName={target}\0SessionType=Normal\0AuthMethod=CHAP,None\0"
    );
    let mut request = vec![0; HEADER_LEN];
    request[0] = LOGIN_REQUEST;
    request[4..8].copy_from_slice(&(keys.len() as u32).to_be_bytes());
    request[8..14].copy_from_slice(&SESSION_ID);
    request.extend(keys.as_bytes());
    request.resize(request.len().next_multiple_of(4), 0);

    let mut stream = TcpStream::connect_timeout(&portal, LIMIT)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(&request)?;
    let mut response = [0; HEADER_LEN];
    stream.read_exact(&mut response)?;
    // The status class and detail: success, a redirection, or a failed authentication.
    let is_known = matches!((response[36], response[37]), (0 | 1, _) | (2, 1));
    Ok(response[0] & 0x3f == LOGIN_RESPONSE && is_known)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_status_of_the_first_response_shows_whether_the_target_exists() {
        for (status, expected) in [([0, 0], true), ([2, 1], true), ([2, 3], false)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let portal = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut header = [0; HEADER_LEN];
                stream.read_exact(&mut header).unwrap();
                let mut keys = vec![0; usize::from(header[7]).next_multiple_of(4)];
                stream.read_exact(&mut keys).unwrap();
                header[0] = LOGIN_RESPONSE;
                header[36..38].copy_from_slice(&status);
                stream.write_all(&header).unwrap();
                String::from_utf8(keys).unwrap()
            });
            assert_eq!(is_offered(address, "host", "vms").unwrap(), expected);
            assert!(portal.join().unwrap().contains("\0TargetName=vms\0"));
        }
    }
}
