//! Options of QEMU's user network that connect an address in a lab to a server on this machine.

use std::fmt::Display;

/// Runs `program` for each connection to `address` and `port`.
///
/// QEMU also connects the program's standard error, so a client would read an error message as the
/// server's reply.
pub(crate) fn to_program(address: impl Display, port: u16, program: &str) -> String {
    format!(",guestfwd=tcp:{address}:{port}-cmd:sh -c 'exec {program} 2>/dev/null'")
}

/// Forwards each connection to `address` and `port` to a loopback port.
pub(crate) fn to_loopback(address: impl Display, port: u16, loopback_port: u16) -> String {
    let program = format!("busybox nc 127.0.0.1 {loopback_port}");
    to_program(address, port, &program)
}
