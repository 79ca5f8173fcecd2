//! The certificates that hosts present to browsers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

/// Offered through ALPN by clients that pin the cluster CA and so cannot use a custom certificate.
pub const PINNED_ALPN: &[u8] = b"lqx-pinned";

/// The cluster's certificate settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Certificate {
    /// Additional DNS names in every host's certificate.
    pub dns_names: Vec<String>,
    /// SHA-256 of the cluster CA's certificate, in hexadecimal.
    pub ca_fingerprint: String,
    /// Uploaded custom certificate, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<SiteCertificate>,
}

/// A certificate issued by an external certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SiteCertificate {
    /// DNS names for which hosts present the certificate.
    pub dns_names: Vec<String>,
    /// SHA-256 of the certificate, in hexadecimal.
    pub fingerprint: String,
    /// Expiry time.
    pub expires_at: Millis,
}

/// Request to replace the additional DNS names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateNamesSet {
    /// Up to 64 DNS names. A name may start with `*.`.
    pub dns_names: Vec<String>,
}

/// Request to install a custom certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteCertificateSet {
    /// The server certificate and any intermediate certificates, in any order: PEM text, or a DER,
    /// PKCS#7 or PKCS#12 file in Base64.
    pub certificate_chain: String,
    /// The private key, in the same forms. Empty if `certificate_chain` contains the key. Never
    /// returned.
    pub private_key: Secret,
    /// Password of a PKCS#12 file or an encrypted key. It is not stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Secret>,
}

/// The text that stands for a certificate or key file in a request: the file's text, or a binary
/// file in Base64.
///
/// # Errors
/// The file is neither.
pub fn file_text(bytes: &[u8]) -> Result<String, crate::text::NotText> {
    match bytes {
        // An ASN.1 sequence with a long length, or a short one that starts with a version.
        [0x30, 0x80..=0x84, ..] | [0x30, _, 0x02, 0x01, ..] => Ok(STANDARD.encode(bytes)),
        _ => crate::text::decode(bytes),
    }
}
