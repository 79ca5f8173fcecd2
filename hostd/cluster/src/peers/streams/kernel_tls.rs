//! Moves the record layer of a TLS 1.3 connection into the kernel (`Documentation/networking/tls.rst`).
//!
//! The kernel handles only application data. Any other record fails the read with `EIO`, and Linux
//! 6.12 cannot change keys. Hosts therefore send no session tickets, both ends of a connection use
//! the kernel or neither does, and the caller keeps within the cipher's record limit.
#![allow(unsafe_code)] // UNSAFETY: rustix has no TLS socket options, and nix lacks `TLS_RX_EXPECT_NO_PAD`.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustls::{Connection, ConnectionTrafficSecrets};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that the kernel has TLS and these ciphers, which may load their modules. Blocks.
pub fn probe(with_aes: bool) -> io::Result<()> {
    let aes = with_aes.then_some(libc::TLS_CIPHER_AES_GCM_256);
    for cipher in aes.into_iter().chain([libc::TLS_CIPHER_CHACHA20_POLY1305]) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let socket = TcpStream::connect_timeout(&listener.local_addr()?, PROBE_TIMEOUT)?;
        let info = crypto_info(cipher, &[0; 32], &[0; 12], 0);
        install(&socket, &info, &info)?;
    }
    Ok(())
}

/// Makes `socket` carry the plaintext of `tls`, which must have no buffered data in either direction.
pub fn attach(socket: &TcpStream, mut tls: Connection) -> io::Result<()> {
    let state = tls.process_new_packets().map_err(io::Error::other)?;
    if state.plaintext_bytes_to_read() > 0 || state.peer_has_closed() {
        return Err(io::Error::other("the other host sent data too early"));
    }
    let secrets = tls.dangerous_extract_secrets().map_err(io::Error::other)?;
    install(socket, &encode(&secrets.tx)?, &encode(&secrets.rx)?)
}

fn encode((sequence, secrets): &(u64, ConnectionTrafficSecrets)) -> io::Result<Vec<u8>> {
    let (cipher, key, iv) = match secrets {
        ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (libc::TLS_CIPHER_AES_GCM_256, key, iv),
        ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
            (libc::TLS_CIPHER_CHACHA20_POLY1305, key, iv)
        }
        _ => return Err(io::Error::other("unexpected TLS cipher")),
    };
    Ok(crypto_info(cipher, key.as_ref(), iv.as_ref(), *sequence))
}

/// A `tls12_crypto_info_*` of `linux/tls.h`. For AES-GCM, the nonce's first four bytes are the salt.
fn crypto_info(cipher: u16, key: &[u8], nonce: &[u8], sequence: u64) -> Vec<u8> {
    let is_aes = cipher == libc::TLS_CIPHER_AES_GCM_256;
    let (salt, iv) = nonce.split_at(if is_aes { 4 } else { 0 });
    let header = [libc::TLS_1_3_VERSION, cipher].map(u16::to_ne_bytes);
    [
        header.as_flattened(),
        iv,
        key,
        salt,
        &sequence.to_be_bytes(),
    ]
    .concat()
}

fn install(socket: &TcpStream, transmit: &[u8], receive: &[u8]) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_ULP, b"tls")?;
    set_option(socket, libc::SOL_TLS, libc::TLS_TX, transmit)?;
    set_option(socket, libc::SOL_TLS, libc::TLS_RX, receive)?;
    // Decrypts straight into the reader's buffer. A padded record would be decrypted twice.
    let on = 1u32.to_ne_bytes();
    set_option(socket, libc::SOL_TLS, libc::TLS_RX_EXPECT_NO_PAD, &on)
}

fn set_option(socket: &TcpStream, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let (address, length) = (value.as_ptr().cast(), value.len() as libc::socklen_t);
    // SAFETY: the kernel reads at most `length` bytes at `address`, during the call. None of the
    // options that this module sets contains a pointer.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, address, length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
