//! The boot chain's cryptography, shared by the image builder and the host: image signatures,
//! TPM sealing, the LUKS2 header of the state partition, and the Secure Boot keys of guests.

pub mod authenticode;
pub mod luks;
pub mod pkcs7;
pub mod platform;
pub mod tpm;
pub mod variables;

use aws_lc_rs::digest::{Context, SHA256};

/// A SHA-256 digest.
pub type Digest = [u8; 32];

/// The image's directory of DER certificates whose keys may sign an update.
pub const TRUSTED_KEYS: &str = "usr/lib/limiquantix/update-keys";
/// The UKI section that holds the value of PCR 11 after the stub has measured that UKI.
pub const MEASUREMENT_SECTION: &str = ".lqxpcr";

/// Hashes the concatenation of `parts`.
pub fn sha256(parts: &[&[u8]]) -> Digest {
    let mut hash = Context::new(&SHA256);
    parts.iter().for_each(|part| hash.update(part));
    finish(hash)
}

fn finish(hash: Context) -> Digest {
    let mut digest = [0; 32];
    digest.copy_from_slice(hash.finish().as_ref());
    digest
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("aws-lc aborts if the kernel has no random numbers");
    bytes
}
