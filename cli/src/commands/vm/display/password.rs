//! VNC authentication (RFC 6143 §7.2.2) between a viewer and `lqx`.
//!
//! Every user of this machine can connect to a local port. The VM's VNC server asks for no password,
//! because the API has already authenticated the caller, so `lqx` answers the handshake itself.

use std::io;

use api::client::Serial;
use des::Des;
use des::cipher::{BlockCipherEncrypt, KeyInit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use uuid::Uuid;

use crate::failure::Failure;

const VERSION: &[u8; 12] = b"RFB 003.008\n";
const SECURITY_NONE: u8 = 1;
const SECURITY_VNC: u8 = 2;
const ACCEPTED: [u8; 4] = [0; 4];
/// The result, the length of the reason, and the reason.
const REFUSED: &[u8] = b"\0\0\0\x01\0\0\0\x0ewrong password";
/// Without the characters that look alike.
const ALPHABET: &[u8] = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";

/// A random password of the greatest length that the protocol allows.
#[derive(Clone, Copy)]
pub(super) struct Password([u8; 8]);

impl Password {
    pub(super) fn random() -> Self {
        let (mut random, base) = (Uuid::new_v4().as_u128(), ALPHABET.len() as u128);
        Self(std::array::from_fn(|_| {
            let digit = random % base;
            random /= base;
            ALPHABET[digit as usize]
        }))
    }

    pub(super) fn text(self) -> String {
        self.0.map(char::from).iter().collect()
    }

    /// Runs the handshake up to the viewer's `ClientInit`. Fails unless the viewer has the password.
    pub(super) async fn check(
        self,
        viewer: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let (mut version, mut response) = ([0; 12], [0; 16]);
        viewer.write_all(VERSION).await?;
        viewer.read_exact(&mut version).await?;
        if version != *VERSION {
            return Err(io::Error::other("it does not use RFB 3.8"));
        }
        viewer.write_all(&[1, SECURITY_VNC]).await?;
        if viewer.read_u8().await? == SECURITY_VNC {
            let challenge = Uuid::new_v4().into_bytes();
            viewer.write_all(&challenge).await?;
            viewer.read_exact(&mut response).await?;
            if response == self.response(challenge) {
                return viewer.write_all(&ACCEPTED).await;
            }
        }
        viewer.write_all(REFUSED).await?;
        Err(io::Error::other("wrong password"))
    }

    fn response(self, mut challenge: [u8; 16]) -> [u8; 16] {
        // Viewers reverse the bits of each key byte, which the RFC omits.
        let cipher = Des::new(&self.0.map(u8::reverse_bits).into());
        for block in challenge.as_chunks_mut::<8>().0 {
            cipher.encrypt_block(block.into());
        }
        challenge
    }
}

/// Brings the VM's VNC server to the point at which [`Password::check`] leaves the viewer.
pub(super) async fn skip_handshake(display: &mut Serial) -> Result<(), Failure> {
    receive(display, VERSION).await?;
    display.send(VERSION).await?;
    receive(display, &[1, SECURITY_NONE]).await?;
    display.send(&[SECURITY_NONE]).await?;
    receive(display, &ACCEPTED).await
}

async fn receive(display: &mut Serial, mut expected: &[u8]) -> Result<(), Failure> {
    while !expected.is_empty() {
        let bytes = display.receive().await?;
        expected = (bytes.and_then(|it| expected.strip_prefix(&it[..])))
            .ok_or_else(|| Failure::Ended("the VM's display refused the connection".to_owned()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_matches_one_computed_with_openssl() {
        let response = Password(*b"password").response(std::array::from_fn(|it| it as u8));
        assert_eq!(
            u128::from_be_bytes(response),
            0xb866_9241_25c8_eebb_9deb_c1db_61c5_38e2
        );
    }
}
