//! Finds the PCI network and storage controllers to which no driver is bound.

use api::FaultCode;
use api::condition::Condition;
use api::units::Millis;

use super::{Roots, text, time};

/// Prefixes of PCI class codes.
const CLASSES: [(&str, &str); 3] = [
    ("0x01", "storage"),
    ("0x0200", "Ethernet"),
    ("0x0c04", "Fibre Channel"),
];

/// A condition that lists those controllers, if there are any.
pub fn missing(roots: &Roots) -> Option<Condition> {
    let entries = std::fs::read_dir(roots.sys.join("bus/pci/devices")).ok()?;
    let describe = |entry: std::fs::DirEntry| {
        let read = |name: &str| text(entry.path().join(name));
        let class = read("class");
        let (_, kind) = CLASSES.iter().find(|(code, _)| class.starts_with(code))?;
        let id = format!("{}:{}", read("vendor"), read("device")).replace("0x", "");
        Some(format!("{kind} {id} at {}", entry.file_name().display()))
    };
    let unbound = entries
        .flatten()
        .filter(|entry| !entry.path().join("driver").exists());
    let mut devices: Vec<_> = unbound.filter_map(describe).collect();
    devices.sort();
    (!devices.is_empty()).then(|| Condition {
        code: FaultCode::NoDriver,
        cause: format!("no driver for {}", devices.join(", ")),
        since: Millis(
            Millis::now()
                .0
                .saturating_sub(time::uptime_seconds(roots) * 1000),
        ),
        next: "use supported controllers, or disable these in the firmware".to_owned(),
        reason: None,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_unbound_network_and_storage_controllers_are_listed() {
        let top = tempfile::tempdir().unwrap();
        let roots = Roots::below(top.path());
        let devices = roots.sys.join("bus/pci/devices");
        for (address, class) in [("0000:01:00.0", "0x010400"), ("0000:02:00.0", "0x030000")] {
            fs::create_dir_all(devices.join(address)).unwrap();
            for (name, value) in [("class", class), ("vendor", "0x1000"), ("device", "0x00ab")] {
                fs::write(devices.join(address).join(name), value).unwrap();
            }
        }
        assert_eq!(
            missing(&roots).unwrap().cause,
            "no driver for storage 1000:00ab at 0000:01:00.0"
        );
        fs::create_dir(devices.join("0000:01:00.0/driver")).unwrap();
        assert_eq!(missing(&roots), None);
    }
}
