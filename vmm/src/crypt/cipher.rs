//! The calls into AWS-LC. They only compute and allocate, which every seccomp filter allows.

#![allow(unsafe_code)] // UNSAFETY: `aws-lc-rs` has no XTS, so this module calls the C library.

use std::io;
use std::ptr::{NonNull, null, null_mut};

use aws_lc_sys::{
    CRYPTO_memcmp, EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_CipherInit_ex,
    EVP_CipherUpdate, EVP_aes_256_xts, OPENSSL_cleanse,
};

use super::{Key, SECTOR};

/// The values are those of `EVP_CipherInit_ex`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Decrypt = 0,
    Encrypt = 1,
}

/// An expanded key.
pub(crate) struct Cipher {
    context: NonNull<EVP_CIPHER_CTX>,
    direction: Direction,
}

// SAFETY: the context has one owner and is not tied to a thread.
unsafe impl Send for Cipher {}

impl Cipher {
    pub(crate) fn new(key: &Key, direction: Direction) -> Self {
        // Detects the CPU's AES instructions.
        aws_lc_sys::init();
        // SAFETY: neither call has a precondition.
        let (raw, xts) = unsafe { (EVP_CIPHER_CTX_new(), EVP_aes_256_xts()) };
        let context = NonNull::new(raw).expect("a small allocation succeeds");
        let key = key.expose().as_ptr();
        // SAFETY: the context is valid, and the key has the 64 bytes that this cipher reads.
        let status =
            unsafe { EVP_CipherInit_ex(raw, xts, null_mut(), key, null(), direction as i32) };
        assert_eq!(status, 1, "every `Key` is valid for XTS");
        Self { context, direction }
    }

    /// Transforms whole sectors in place. The first is at byte `offset` of its disk.
    pub(crate) fn apply(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let (sectors, rest) = bytes.as_chunks_mut::<SECTOR>();
        if !rest.is_empty() || !offset.is_multiple_of(SECTOR as u64) {
            let message = "encrypted data must consist of whole 512-byte sectors";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let (context, direction) = (self.context.as_ptr(), self.direction as i32);
        for (number, sector) in (offset / SECTOR as u64..).zip(sectors) {
            if self.direction == Direction::Decrypt && *sector == [0_u8; SECTOR] {
                continue;
            }
            let tweak = u128::from(number).to_le_bytes();
            let (data, mut written) = (sector.as_mut_ptr(), 0_i32);
            // SAFETY: the context is valid and the tweak has 16 bytes. XTS may work in place, and
            // writes as many bytes as it reads.
            let succeeded = unsafe {
                EVP_CipherInit_ex(
                    context,
                    null(),
                    null_mut(),
                    null(),
                    tweak.as_ptr(),
                    direction,
                ) == 1
                    && EVP_CipherUpdate(context, data, &raw mut written, data, SECTOR as i32) == 1
            };
            if !succeeded || written != SECTOR as i32 {
                return Err(io::Error::other("the AES-XTS cipher failed"));
            }
        }
        Ok(())
    }
}

impl Drop for Cipher {
    fn drop(&mut self) {
        // SAFETY: the context is valid and is not used again. AWS-LC zeroizes what it frees.
        unsafe { EVP_CIPHER_CTX_free(self.context.as_ptr()) }
    }
}

/// Clears memory in a way that the compiler cannot remove.
pub(super) fn zeroize(bytes: &mut [u8]) {
    // SAFETY: the pointer and the length are those of a mutable slice.
    unsafe { OPENSSL_cleanse(bytes.as_mut_ptr().cast(), bytes.len()) }
}

pub(super) fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    // SAFETY: both slices have this length.
    unsafe { CRYPTO_memcmp(a.as_ptr().cast(), b.as_ptr().cast(), a.len()) == 0 }
}
