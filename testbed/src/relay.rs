//! Options of QEMU's user network that connect an address in a lab to a server on this machine.

use std::fmt::Display;

/// Forwards each connection to `address` and `port` to a loopback port.
pub(crate) fn to_loopback(address: impl Display, port: u16, loopback_port: u16) -> String {
    forward(address, port, "", &format!("127.0.0.1:{loopback_port}"))
}

/// Forwards each connection to the same address in the network namespace of process `pid`.
pub(crate) fn to_namespace(address: &str, port: u16, pid: u32) -> String {
    let prefix = format!("nsenter -t {pid} -n");
    forward(address, port, &prefix, &format!("{address}:{port}"))
}

/// Without `nodelay` on both sides, each request and each reply waits 40 ms for a delayed ACK.
/// QEMU also connects the relay's standard error, so a client would read an error message as the
/// server's reply. A comma is doubled in QEMU's options.
fn forward(address: impl Display, port: u16, prefix: &str, server: &str) -> String {
    let relay = format!("{prefix} socat -b65536 FD:0,,nodelay TCP:{server},,nodelay");
    format!(",guestfwd=tcp:{address}:{port}-cmd:sh -c 'exec {relay} 2>/dev/null'")
}
