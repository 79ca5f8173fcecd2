//! The order of TLS ciphers. Without AES instructions, ChaCha20-Poly1305 is several times faster.

use std::sync::Arc;

use rustls::CipherSuite;
use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// The cipher that a connection prefers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cipher {
    /// AES-256-GCM, unless a CPU at either end lacks its instructions.
    #[default]
    Fastest,
    /// ChaCha20-Poly1305, whose keys have no practical record limit.
    ChaCha20,
}

/// Whether this CPU accelerates AES-GCM. If not, a server insists on its own order.
pub(crate) fn has_aes() -> bool {
    is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq")
}

pub(crate) fn provider(cipher: Cipher) -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    if cipher == Cipher::ChaCha20 || !has_aes() {
        let suites = &mut provider.cipher_suites;
        let chacha = CipherSuite::TLS13_CHACHA20_POLY1305_SHA256;
        if let Some(index) = suites.iter().position(|suite| suite.suite() == chacha) {
            suites[..=index].rotate_right(1);
        }
    }
    Arc::new(provider)
}
