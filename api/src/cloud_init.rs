//! First-boot configuration of a guest through cloud-init's NoCloud data source.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::users::Secret;
use crate::{ApiError, ErrorCode};

/// Maximum length of user data, in bytes.
pub const USER_DATA_LEN_MAX: usize = 64 * 1024;
/// Maximum length of an OVF environment, in bytes.
pub const OVF_ENVIRONMENT_LEN_MAX: usize = 128 * 1024;
/// Maximum number of SSH keys.
pub const SSH_KEYS_MAX: usize = 32;
/// Maximum length of one SSH key with its options and comment, in bytes.
pub const SSH_KEY_LEN_MAX: usize = 4096;
/// Maximum number of DNS servers, and of search domains.
pub const DNS_ENTRIES_MAX: usize = 8;

/// The prefixes by which cloud-init and Cloudbase-Init recognize user data, in lower case.
const USER_DATA_HEADERS: [&str; 10] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "#part-handler",
    "## template:",
    "content-type:",
    "mime-version:",
    "#ps1",
    "rem cmd",
];

/// cloud-init settings of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloudInit {
    /// Host name, optionally with a domain. Default: derived from the VM's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// OpenSSH public keys for the guest's default user, at most 32.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// User data of at most 64 KiB, such as a `#cloud-config` document or a script. It is never
    /// returned. If omitted, a VM keeps its user data; an empty string removes the user data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<Secret>,
    /// IP settings of the NICs, in guest order. NICs without an entry use DHCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<CloudInitInterface>,
    /// IP addresses of DNS servers, at most 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_servers: Vec<String>,
    /// DNS search domains, at most 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns_search: Vec<String>,
}

/// IP settings of one NIC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloudInitInterface {
    /// Static IPv4 or IPv6 address with its prefix length, such as `192.0.2.10/24`. Default: DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Default gateway. Requires `address`, and must be in its subnet unless `address` is a /32 or
    /// a /128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// Static IPv6 address with its prefix length, in addition to an IPv4 `address` or DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_address: Option<String>,
    /// Default IPv6 gateway. Requires `ipv6_address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_gateway: Option<String>,
}

impl CloudInitInterface {
    /// Each static address with its gateway.
    pub fn statics(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let pairs = [
            (&self.address, &self.gateway),
            (&self.ipv6_address, &self.ipv6_gateway),
        ];
        (pairs.into_iter())
            .filter_map(|(address, gateway)| Some((address.as_deref()?, gateway.as_deref())))
    }
}

/// cloud-init settings of a VM, without the user data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CloudInitStatus {
    /// Changes with the settings, which makes cloud-init configure the guest again at its next boot.
    pub instance_id: String,
    /// Host name.
    pub hostname: String,
    /// OpenSSH public keys.
    pub ssh_keys: Vec<String>,
    /// Whether the VM has user data.
    pub has_user_data: bool,
    /// IP settings of the NICs, in guest order. NICs without an entry use DHCP.
    pub interfaces: Vec<CloudInitInterface>,
    /// IP addresses of DNS servers.
    pub dns_servers: Vec<String>,
    /// DNS search domains.
    pub dns_search: Vec<String>,
}

impl From<CloudInitStatus> for CloudInit {
    /// The request that leaves these settings and the user data unchanged.
    fn from(status: CloudInitStatus) -> Self {
        Self {
            hostname: Some(status.hostname),
            ssh_keys: status.ssh_keys,
            user_data: None,
            interfaces: status.interfaces,
            dns_servers: status.dns_servers,
            dns_search: status.dns_search,
        }
    }
}

fn invalid(message: impl Into<String>, hint: &str) -> ApiError {
    ApiError::new(ErrorCode::Invalid, message, hint)
}

/// Removes a byte order mark, leading blank space and carriage returns before line feeds. Returns
/// `None` for blank text. Errors never quote the text.
pub fn normalize_user_data(text: &str) -> Result<Option<Secret>, ApiError> {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let text = text.replace("\r\n", "\n");
    if text.is_empty() {
        return Ok(None);
    }
    if text.len() > USER_DATA_LEN_MAX {
        return Err(invalid(
            format!(
                "user data can be at most {USER_DATA_LEN_MAX} bytes long, not {}",
                text.len()
            ),
            "let the user data download large files",
        ));
    }
    if text.contains('\0') {
        return Err(invalid(
            "the user data contains NUL characters",
            "save the file as UTF-8 text",
        ));
    }
    let starts_with = |header: &str| {
        let start = text.get(..header.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(header))
    };
    if !USER_DATA_HEADERS.into_iter().any(starts_with) {
        return Err(invalid(
            "cloud-init would ignore this user data, because its first line names no format",
            "start with `#cloud-config`, or with `#!` for a script",
        ));
    }
    Ok(Some(Secret(text)))
}

/// Returns the keys in the text of a `.pub` or `authorized_keys` file. Errors never quote the
/// text, which may be a private key.
///
/// The state machine calls this, so its results must not change. New input goes through
/// [`crate::ssh_keys::read`] first.
pub fn parse_ssh_keys(text: &str) -> Result<Vec<String>, ApiError> {
    if text.contains("PRIVATE KEY-") || text.contains("PuTTY-User-Key-File") {
        return Err(invalid(
            "the SSH key is a private key",
            "use the public key, which is usually in a file that ends in `.pub`",
        ));
    }
    if text.contains("BEGIN SSH2 PUBLIC KEY") {
        return Err(invalid(
            "the SSH key is in RFC 4716 format, not in OpenSSH format",
            "convert the key with `ssh-keygen -i -f FILE`",
        ));
    }
    let mut keys = Vec::new();
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    for (number, line) in (1..).zip(lines) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if !is_public_key(line) {
            return Err(invalid(
                format!("line {number} of the SSH key is not a complete OpenSSH public key"),
                "use one line per key, such as `ssh-ed25519 AAAA... comment`",
            ));
        }
        keys.push(line.to_owned());
    }
    if keys.is_empty() {
        return Err(invalid("the SSH key is empty", "specify a public key"));
    }
    Ok(keys)
}

/// Whether the line has the form `[options] type base64 [comment]`.
fn is_public_key(line: &str) -> bool {
    // cloud-init splits lines at the Unicode separators too.
    let is_break = |c: char| (c.is_control() && c != '\t') || matches!(c, '\u{2028}' | '\u{2029}');
    let words = line.split_ascii_whitespace();
    let mut pairs = words.clone().zip(words.skip(1));
    line.len() <= SSH_KEY_LEN_MAX
        && !line.contains(is_break)
        && pairs.any(|(kind, key)| STANDARD.decode(key).is_ok_and(|key| is_key_of(kind, &key)))
}

/// A key is a sequence of length-prefixed strings that starts with its type (RFC 4253 §6.6).
fn is_key_of(kind: &str, mut key: &[u8]) -> bool {
    let mut fields = Vec::new();
    while let Some((length, rest)) = key.split_first_chunk::<4>() {
        let Some((field, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        else {
            break;
        };
        fields.push(field);
        key = rest;
    }
    // Certificates also contain plain integers.
    let is_complete = key.is_empty() || kind.contains("-cert-");
    is_complete && fields.len() > 1 && fields.first() == Some(&kind.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";

    #[test]
    fn key_files_from_any_editor_are_read() {
        let text = format!("\u{feff}# team\r\n{KEY} a@b\r\n\r\nfrom=\"10.0.0.1\" {KEY}\r\n");
        let expected = [format!("{KEY} a@b"), format!("from=\"10.0.0.1\" {KEY}")];
        assert_eq!(parse_ssh_keys(&text).unwrap(), expected);
    }

    #[test]
    fn anything_but_a_public_key_is_refused_without_being_quoted() {
        for (text, reason) in [
            ("-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA", "private key"),
            ("PuTTY-User-Key-File-3: ssh-ed25519\nAAAA", "private key"),
            ("---- BEGIN SSH2 PUBLIC KEY ----\nAAAA", "RFC 4716"),
            (&KEY[..KEY.len() - 4], "line 1"),
            (&KEY.replace("ssh-ed25519", "ssh-rsa"), "line 1"),
            (&format!("{KEY} a\u{2028}b"), "line 1"),
            (&format!("{KEY}\nAAAA"), "line 2"),
            ("# nothing\n", "empty"),
        ] {
            let message = parse_ssh_keys(text).unwrap_err().message;
            assert!(message.contains(reason), "{message}");
            assert!(!message.contains("AAAA"), "{message}");
        }
    }

    #[test]
    fn user_data_is_normalized_or_refused() {
        let normalized = normalize_user_data("\u{feff}\r\n#!/bin/sh\r\ntrue\r\n").unwrap();
        assert_eq!(normalized.unwrap().0, "#!/bin/sh\ntrue\n");
        assert_eq!(normalize_user_data(" \n").unwrap(), None);
        let long = format!("#!{}", "x".repeat(USER_DATA_LEN_MAX));
        for (text, reason) in [
            ("password: hunter2", "names no format"),
            ("#\0c\0l\0", "NUL"),
            (&long, "at most"),
        ] {
            let message = normalize_user_data(text).unwrap_err().message;
            assert!(message.contains(reason), "{message}");
        }
    }
}
