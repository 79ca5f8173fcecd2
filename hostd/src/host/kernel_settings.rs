//! Stores the kernel settings that init applies at the next boot.
//!
//! They are in a UEFI variable, because init needs them before it loads a disk's driver.

use api::{ApiError, ErrorCode};

use super::{Roots, efivars};

const NAME: &str = "KernelSettings";
const VENDOR: &str = "6c71786b-6572-6e65-8000-000000000001";
const ALLOWED: &str = include_str!("../../../image/init/src/modules/settings.txt");

/// The stored settings that init accepts.
pub(crate) fn get(roots: &Roots) -> Vec<String> {
    let value = efivars::read(roots, NAME, VENDOR).unwrap_or_default();
    let text = String::from_utf8_lossy(&value);
    let is_selected = |line: &&str| text.split_whitespace().any(|word| word == *line);
    ALLOWED
        .lines()
        .filter(is_selected)
        .map(str::to_owned)
        .collect()
}

/// Replaces the stored settings.
pub(crate) fn set(roots: &Roots, settings: &[String]) -> Result<(), ApiError> {
    let mut allowed: Vec<_> = ALLOWED.lines().collect();
    if let Some(other) = settings.iter().find(|it| !allowed.contains(&it.as_str())) {
        let message = format!("the kernel setting {other:?} is not allowed");
        let hint = format!("choose from {}", allowed.join(", "));
        return Err(ApiError::new(ErrorCode::Invalid, message, hint));
    }
    allowed.retain(|line| settings.iter().any(|it| it == line));
    // UEFI has no empty variables.
    let value = allowed.join(" ") + "\n";
    efivars::write(roots, NAME, VENDOR, value.as_bytes()).map_err(|error| {
        let message = format!("could not store the kernel settings: {error}");
        ApiError::new(
            ErrorCode::Unavailable,
            message,
            "UEFI variables must be writable",
        )
    })
}
