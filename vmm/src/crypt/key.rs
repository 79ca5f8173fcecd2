//! The secret key.

use std::sync::Arc;
use std::{fmt, io};

use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};

use super::cipher::{Cipher, Direction, constant_time_eq, zeroize};

/// The data key and the tweak key, as in a `cryptsetup` key file.
///
/// Clones share one copy, which is zeroized with the last of them. A key never prints, and is
/// serialized only through [`super::exposed`].
#[derive(Clone)]
pub struct Key(Arc<Secret<{ Key::BYTES }>>);

/// Bytes that are zeroized on drop. They are on the heap, so a move leaves no copy.
pub(super) struct Secret<const N: usize>(pub(super) Box<[u8; N]>);

impl<const N: usize> Secret<N> {
    pub(super) fn zeroed() -> Self {
        Self(Box::new([0; N]))
    }
}

impl<const N: usize> Drop for Secret<N> {
    fn drop(&mut self) {
        zeroize(&mut self.0[..]);
    }
}

/// The bytes are not a valid key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The length is wrong.
    #[error("an encryption key must have 64 bytes, not {0}")]
    Length(usize),
    /// XTS is weak if the data key equals the tweak key.
    #[error("the two halves of an encryption key must differ")]
    EqualHalves,
}

impl Key {
    /// The length of a key.
    pub const BYTES: usize = 64;

    /// Draws a key from the kernel's random number generator.
    pub fn generate() -> io::Result<Self> {
        let mut secret = Secret::<{ Key::BYTES }>::zeroed();
        let len = retry_on_intr(|| getrandom(&mut secret.0[..], GetRandomFlags::empty()))?;
        Self::from_bytes(&secret.0[..len]).map_err(io::Error::other)
    }

    /// Copies a key.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        if bytes.len() != Self::BYTES {
            return Err(KeyError::Length(bytes.len()));
        }
        let (data, tweak) = bytes.split_at(Self::BYTES / 2);
        if constant_time_eq(data, tweak) {
            return Err(KeyError::EqualHalves);
        }
        let mut secret = Secret::<{ Key::BYTES }>::zeroed();
        secret.0.copy_from_slice(bytes);
        Ok(Self(Arc::new(secret)))
    }

    /// The secret bytes.
    pub fn expose(&self) -> &[u8; Key::BYTES] {
        &self.0.0
    }

    /// Encrypts whole sectors that belong at byte `offset` of a disk.
    pub fn encrypt(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        Cipher::new(self, Direction::Encrypt).apply(offset, bytes)
    }

    /// Decrypts whole sectors from byte `offset` of a disk. Sectors of zeroes stay as they are.
    pub fn decrypt(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        Cipher::new(self, Direction::Decrypt).apply(offset, bytes)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        constant_time_eq(self.expose(), other.expose())
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}
