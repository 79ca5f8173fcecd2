//! The kernel settings that `hostd` stores in a UEFI variable.
//!
//! The variable is neither signed nor measured, so it can only select lines of `settings.txt`.

use std::fs;

use crate::console::{Log, log};

const VARIABLE: &str =
    "/sys/firmware/efi/efivars/KernelSettings-6c71786b-6572-6e65-8000-000000000001";

/// The selected settings, in the syntax of the kernel command line.
pub(super) fn selected() -> Vec<&'static str> {
    allowed(&fs::read(VARIABLE).unwrap_or_default())
}

/// Has the effect of `iommu=pt`. Linux changes only groups to which no driver is bound.
pub(super) fn bypass_iommu() {
    let groups = fs::read_dir("/sys/kernel/iommu_groups").into_iter();
    for file in groups.flatten().flatten().map(|it| it.path().join("type")) {
        if let Err(error) = fs::write(&file, "identity") {
            log(
                Log::Error,
                &format!("iommu=pt: {}: {error}", file.display()),
            );
        }
    }
}

fn allowed(variable: &[u8]) -> Vec<&'static str> {
    // Four bytes of attributes precede the value.
    let text = String::from_utf8_lossy(variable.get(4..).unwrap_or_default());
    let is_selected = |line: &&str| text.split_whitespace().any(|word| word == *line);
    include_str!("settings.txt")
        .lines()
        .filter(is_selected)
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_variable_selects_only_listed_settings() {
        let variable = b"\x07\0\0\0iommu=pt lockdown=none ixgbe.allow_unsupported_sfp=1,x \xff\n";
        assert_eq!(super::allowed(variable), ["iommu=pt"]);
        assert!(super::allowed(b"\x07").is_empty());
    }
}
