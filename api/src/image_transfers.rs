//! Downloading an image from a URL, and resuming an upload.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::images::{ImageFormat, ImageKind};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::users::Secret;

/// Request to download an image from a URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImagePull {
    /// Name, unique among images.
    pub name: Name,
    /// Image type.
    pub kind: ImageKind,
    /// Format. Must be `raw` unless `kind` is `disk`.
    #[serde(default)]
    pub format: ImageFormat,
    /// An `http` or `https` URL. A user name and password are sent by basic authentication. The
    /// API never returns them, or the query. `nfs://SERVER/PATH` copies a file from an NFS export,
    /// and with a `.vmx` file or VMDK descriptor also the disks that it references.
    pub url: Secret,
    /// SHA-256 or SHA-512 of the file in hexadecimal, optionally prefixed with `sha256:` or
    /// `sha512:`. May be empty for an `nfs` URL.
    pub checksum: String,
    /// PEM certificates to trust instead of the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// Host that downloads and stores the image. Default: the host receiving the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
}

/// The part of an image that its host has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UploadStatus {
    /// Number of bytes stored. Resume the upload at this offset.
    pub received_bytes: u64,
}

/// A file on an NFS export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NfsPath {
    /// Hostname or IP address.
    pub server: String,
    /// Absolute path of the file's folder on the server.
    pub folder: String,
    /// File name.
    pub file: String,
}

impl NfsPath {
    /// Splits `nfs://SERVER/PATH`, whose path is not percent-encoded. `None` for other schemes.
    pub fn of_url(url: &str) -> Option<Self> {
        let rest = url.strip_prefix("nfs://")?;
        let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (folder, file) = path.rsplit_once('/').unwrap_or(("", path));
        Some(Self {
            server: server.trim_matches(['[', ']']).to_owned(),
            folder: format!("/{folder}"),
            file: file.to_owned(),
        })
    }
}

/// A digest in lower-case hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Checksum {
    /// 64 digits.
    Sha256(String),
    /// 128 digits.
    Sha512(String),
}

/// The text is not a [`Checksum`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the checksum must be a SHA-256 (64 hexadecimal digits) or a SHA-512 (128 digits)")]
pub struct InvalidChecksum;

impl FromStr for Checksum {
    type Err = InvalidChecksum;

    fn from_str(text: &str) -> Result<Self, InvalidChecksum> {
        let text = text.trim().to_ascii_lowercase();
        let (algorithm, digits) = text.split_once(':').unwrap_or(("", &text));
        match (algorithm, digits.len()) {
            _ if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) => Err(InvalidChecksum),
            ("" | "sha256", 64) => Ok(Self::Sha256(digits.to_owned())),
            ("" | "sha512", 128) => Ok(Self::Sha512(digits.to_owned())),
            _ => Err(InvalidChecksum),
        }
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sha256(digits) => write!(f, "sha256:{digits}"),
            Self::Sha512(digits) => write!(f, "sha512:{digits}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_selects_the_algorithm_and_a_prefix_must_agree() {
        let (short, long) = ("aB".repeat(32), "0f".repeat(64));
        assert_eq!(short.parse(), Ok(Checksum::Sha256("ab".repeat(32))));
        assert_eq!(
            format!("SHA512:{long}\n").parse(),
            Ok(Checksum::Sha512(long.clone()))
        );
        let md5 = "0".repeat(32);
        for invalid in [
            format!("sha512:{short}"),
            md5,
            "g".repeat(64),
            String::new(),
        ] {
            assert_eq!(invalid.parse::<Checksum>(), Err(InvalidChecksum));
        }
    }
}
