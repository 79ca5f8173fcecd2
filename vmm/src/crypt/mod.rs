//! Encryption at rest: AES-256-XTS from AWS-LC, as dm-crypt's `aes-xts-plain64` applies it.
//!
//! Each 512-byte sector is encrypted by itself, with its number as the tweak. A stored sector of
//! zeroes is not decrypted, so holes and discarded ranges read as zeroes on any storage. Real
//! ciphertext has that value with a probability of 2^-4096.
//!
//! XTS detects neither tampering nor a wrong key. Storing and verifying keys is the caller's job.

mod cipher;
pub mod exposed;
mod file;
mod key;
#[cfg(test)]
mod tests;

pub(crate) use cipher::{Cipher, Direction};
pub use file::CryptFile;
pub use key::{Key, KeyError};

/// The unit of encryption, in bytes.
pub const SECTOR: usize = 512;
