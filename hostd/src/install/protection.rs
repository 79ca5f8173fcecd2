//! Decides what a new install encrypts, and tells the operator.

use std::time::Duration;

use api::{ApiError, ErrorCode};
use boot_trust::luks::RecoveryKey;

use crate::boot::encryption;
use crate::host::Roots;
use crate::host::trust::Trust;
use crate::report::chain;

/// How long an unattended install shows its notice.
pub(super) const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The protection of the state partition.
pub(super) enum Protection {
    NoTpm,
    /// The TPM failed its test for this reason, for example because it has an owner password.
    UnusableTpm(String),
    Encrypted(RecoveryKey),
}

impl Protection {
    pub(super) fn choose(roots: &Roots) -> Self {
        if !Trust::of_machine(roots).tpm {
            return Self::NoTpm;
        }
        match encryption::test_tpm(roots) {
            Ok(()) => Self::Encrypted(RecoveryKey::generate()),
            Err(error) => Self::UnusableTpm(chain(&error)),
        }
    }

    /// Whether VM data is encrypted too. An explicit request is met or refused.
    pub(super) fn covers_data(&self, requested: Option<bool>) -> Result<bool, ApiError> {
        let cause = match self {
            Self::Encrypted(_) => return Ok(requested.unwrap_or(true)),
            _ if requested != Some(true) => return Ok(false),
            Self::NoTpm => "this machine has no TPM 2.0",
            Self::UnusableTpm(cause) => cause.as_str(),
        };
        Err(ApiError::new(
            ErrorCode::Invalid,
            format!("cannot encrypt the disks: {cause}"),
            "enable or clear the TPM in the firmware setup, or install without encryption",
        ))
    }

    /// The text for the console. It may contain the recovery key and must not be logged.
    pub(super) fn notice(&self, encrypts_data: bool) -> Option<String> {
        let data = match encrypts_data {
            true => "Without it, VM data can be lost permanently.",
            false => "VM data is NOT encrypted.",
        };
        match self {
            Self::NoTpm => None,
            Self::UnusableTpm(cause) => Some(format!(
                "This host is NOT encrypted: {cause}. To encrypt it, clear the TPM in \
                 the firmware setup and install again."
            )),
            Self::Encrypted(key) => Some(format!(
                "Recovery key: {}\n\nStore this key away from the host. The host needs it if the \
                 TPM or the Secure Boot settings change. {data} `lqx host recovery-key` shows the \
                 key again.",
                key.expose()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_encrypted_by_default_with_a_tpm_and_a_request_is_never_ignored() {
        let outcomes = |protection: Protection| {
            [None, Some(true), Some(false)].map(|it| protection.covers_data(it).ok())
        };
        let sealed = Protection::Encrypted(RecoveryKey::generate());
        assert_eq!(outcomes(sealed), [Some(true), Some(true), Some(false)]);
        for plain in [Protection::NoTpm, Protection::UnusableTpm(String::new())] {
            assert_eq!(outcomes(plain), [Some(false), None, Some(false)]);
        }
    }
}
