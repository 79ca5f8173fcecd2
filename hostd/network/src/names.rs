//! Stable NIC names.
//!
//! The kernel numbers NICs in probe order, which changes with cards and drivers. Each NIC is renamed
//! after its PCI address, and keeps its first `ethN` name as an alternative name. Both names are
//! stored with the NIC's last MAC address and location, so they survive PCI renumbering. A
//! replacement card at that location inherits them.

use std::path::Path;
use std::{fs, io};

use hostd_sys::report::chain;
use tracing::{info, warn};

use crate::netlink::{Link, Netlink};

pub(crate) const CLASS: &str = "/sys/class/net";
/// A line for each NIC: name, alias, MAC address and location. Releases up to 0.4.0 ignore and
/// omit the location.
const FILE: &str = "nic-names";
/// Drivers that the last release without stable names lacked.
const NEWER_DRIVERS: [&str; 9] = [
    "amd-xgbe", "be2net", "bnx2", "cxgb4", "enic", "ionic", "qede", "r8152", "sfc",
];

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    name: String,
    alias: String,
    mac: String,
    /// The name that follows from where the NIC was last seen.
    location: String,
}

/// Renames the NICs that still have kernel names. A failure is logged and leaves them usable.
pub async fn assign(state: &Path) {
    if let Err(error) = rename(&state.join(FILE)).await {
        warn!(error = chain(&*error), "could not assign stable NIC names");
    }
}

/// The NICs under a sysfs root with the names that an installed host gives them.
pub fn predict(sys: &Path) -> Vec<Link> {
    let link = |nic: Entry| Link {
        permanent_mac: nic
            .mac
            .split(':')
            .map(|it| u8::from_str_radix(it, 16).ok())
            .collect(),
        name: nic.name,
        altnames: vec![nic.alias],
        ..Link::default()
    };
    let class = sys.join("class/net");
    first_table(&class, unnamed(&class))
        .into_iter()
        .map(link)
        .collect()
}

async fn rename(file: &Path) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let nics = unnamed(Path::new(CLASS));
    if nics.is_empty() {
        return Ok(());
    }
    let stored = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    let mut table = parse(&stored);
    if table.is_empty() {
        table = first_table(Path::new(CLASS), nics.clone());
    }
    let netlink = Netlink::open()?;
    let in_use: Vec<_> = netlink
        .links()
        .await?
        .into_iter()
        .map(|it| it.name)
        .collect();
    let entries = resolve(&mut table, &nics, &in_use);
    for (nic, entry) in nics.iter().zip(&entries) {
        let link = netlink.require(&nic.alias).await?;
        netlink.set(&link, "set down", |it| it.down()).await?;
        netlink
            .set(&link, "rename", |it| it.name(&entry.name))
            .await?;
        info!(
            name = entry.name,
            alias = entry.alias,
            mac = nic.mac,
            "NIC named"
        );
    }
    // An alias is free only after the NIC that the kernel gave that name has been renamed.
    for link in netlink.links().await? {
        if let Some(entry) = table
            .iter()
            .find(|it| it.name == link.name && !link.is_named(&it.alias))
        {
            netlink.add_altname(&link, &entry.alias).await?;
        }
    }
    let text: String = table
        .iter()
        .map(|it| format!("{} {} {} {}\n", it.name, it.alias, it.mac, it.location))
        .collect();
    if text != stored {
        hostd_sys::write_durably(file, text.as_bytes())?;
    }
    Ok(())
}

/// Numbers the NICs of newer drivers last, so that `ethN` in settings from before the update still
/// means the same NIC.
fn first_table(class: &Path, mut nics: Vec<Entry>) -> Vec<Entry> {
    let aliases: Vec<_> = nics.iter().map(|nic| nic.alias.clone()).collect();
    nics.sort_by_cached_key(|nic| {
        let driver = fs::read_link(class.join(&nic.alias).join("device/driver"));
        driver.is_ok_and(|driver| NEWER_DRIVERS.iter().any(|it| driver.ends_with(it)))
    });
    for (nic, alias) in nics.iter_mut().zip(aliases) {
        nic.alias = alias;
    }
    resolve(&mut Vec::new(), &nics, &[])
}

fn parse(text: &str) -> Vec<Entry> {
    let entry = |line: &str| {
        let mut words = line.split(' ').map(str::to_owned);
        let name = words.next()?;
        Some(Entry {
            alias: words.next()?,
            mac: words.next()?,
            location: words.next().unwrap_or_else(|| name.clone()),
            name,
        })
    };
    text.lines().filter_map(entry).collect()
}

/// Physical NICs with kernel names: `alias` is that name, and `name` follows from the location.
fn unnamed(class: &Path) -> Vec<Entry> {
    let entries = fs::read_dir(class).into_iter().flatten().flatten();
    let mut nics: Vec<_> = entries
        .filter_map(|entry| {
            let alias = entry
                .file_name()
                .into_string()
                .ok()
                .filter(|it| it.starts_with("eth"))?;
            let device = fs::canonicalize(entry.path().join("device")).ok()?;
            let mac = attribute(&entry.path(), "address")?;
            let name = pci_name(&entry.path(), &device).unwrap_or_else(|| mac_name(&mac));
            Some(Entry {
                location: name.clone(),
                name,
                alias,
                mac,
            })
        })
        .collect();
    nics.sort_by_key(|nic| (nic.alias.len(), nic.alias.clone()));
    nics
}

fn attribute(directory: &Path, name: &str) -> Option<String> {
    Some(
        fs::read_to_string(directory.join(name))
            .ok()?
            .trim()
            .to_owned(),
    )
}

fn mac_name(mac: &str) -> String {
    format!("enx{}", mac.replace(':', ""))
}

/// `en[P<domain>]p<bus>s<slot>[f<function>][d<port>]`, or `None` for USB and other buses.
fn pci_name(nic: &Path, device: &Path) -> Option<String> {
    let is_virtio = device.file_name()?.to_str()?.starts_with("virtio");
    let device = if is_virtio { device.parent()? } else { device };
    let parts = device.file_name()?.to_str()?.split([':', '.']);
    let parts: Vec<_> = parts
        .map(|it| u32::from_str_radix(it, 16).ok())
        .collect::<Option<_>>()?;
    let [domain, bus, slot, function] = parts[..] else {
        return None;
    };
    let mut name = match domain {
        0 => format!("enp{bus}s{slot}"),
        _ => format!("enP{domain}p{bus}s{slot}"),
    };
    if function > 0 || device.with_extension("1").exists() {
        name += &format!("f{function}");
    }
    if let Some(port) = attribute(nic, "dev_port").filter(|it| it != "0") {
        name += &format!("d{port}");
    }
    (name.len() < libc::IFNAMSIZ).then_some(name)
}

/// Finds or adds each NIC's entry in `table`. Names in `in_use` belong to other devices.
fn resolve(table: &mut Vec<Entry>, nics: &[Entry], in_use: &[String]) -> Vec<Entry> {
    let mut found: Vec<Option<Entry>> = vec![None; nics.len()];
    let rules: [fn(&Entry, &Entry) -> bool; 3] = [
        |a, b| a.mac == b.mac && a.location == b.location,
        |a, b| a.mac == b.mac,
        |a, b| a.location == b.location,
    ];
    for matches in rules {
        for (index, nic) in nics.iter().enumerate() {
            let is_free = |entry: &Entry| {
                !in_use.contains(&entry.name) && !found.iter().flatten().any(|it| it == entry)
            };
            if found[index].is_none() {
                found[index] = table
                    .iter()
                    .find(|it| matches(it, nic) && is_free(it))
                    .cloned();
            }
        }
    }
    for entry in table.iter_mut() {
        if let Some(index) = found.iter().position(|it| it.as_ref() == Some(&*entry)) {
            entry.mac.clone_from(&nics[index].mac);
            entry.location.clone_from(&nics[index].location);
        } else if nics.iter().any(|nic| nic.location == entry.location) {
            // A removed NIC has no claim to a location that another NIC has taken.
            entry.location.clear();
        }
    }
    let mut add = |nic: &Entry| {
        let mut entry = nic.clone();
        if in_use.contains(&nic.name) || table.iter().any(|it| it.name == nic.name) {
            entry.name = mac_name(&nic.mac);
        }
        let mut number = 0;
        while table.iter().any(|it| it.alias == entry.alias) {
            entry.alias = format!("eth{number}");
            number += 1;
        }
        table.push(entry.clone());
        entry
    };
    found
        .into_iter()
        .zip(nics)
        .map(|(entry, nic)| entry.unwrap_or_else(|| add(nic)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_probe_order_renumbering_and_replacement() {
        for (boot, expected) in [
            (
                "enp2s0 eth0 b\nenp1s0 eth1 a",
                "enp2s0 eth1 b\nenp1s0 eth0 a",
            ),
            (
                "enp1s0 eth0 c\nenp2s0 eth1 a",
                "enxc eth2 c enp1s0\nenp1s0 eth0 a",
            ),
            ("enp2s0 eth0 c", "enp2s0 eth1 b"),
            ("enp3s0 eth0 c", "enp3s0 eth2 c"),
        ] {
            let mut table = parse("enp1s0 eth0 a\nenp2s0 eth1 b");
            assert_eq!(resolve(&mut table, &parse(boot), &[]), parse(expected));
        }
    }

    #[test]
    fn a_replacement_inherits_the_name_of_the_last_nic_at_its_location() {
        let mut table = parse("enp0s5 eth0 a\nenp0s6 eth1 b");
        for (boot, expected) in [
            ("enp0s6 eth0 a\nenp0s7 eth1 b", "enp0s5 enp0s6"),
            ("enp0s6 eth0 c\nenp0s7 eth1 d", "enp0s5 enp0s6"),
            ("enp0s7 eth0 c\nenp0s8 eth1 d", "enp0s5 enp0s6"),
            ("enp0s7 eth0 d", "enp0s6"),
            ("enp0s7 eth0 e", "enp0s6"),
        ] {
            let found = resolve(&mut table, &parse(boot), &[]);
            let names: Vec<_> = found.into_iter().map(|it| it.name).collect();
            assert_eq!(names.join(" "), expected, "{boot}");
        }
    }

    #[test]
    fn names_follow_the_bus_location() {
        let sys = tempfile::tempdir().unwrap();
        let nics = [
            ("0000:00:03.0/virtio1", "0", "enp0s3"),
            ("0000:3b:00.0", "0", "enp59s0f0"),
            ("0000:3b:00.1", "0", "enp59s0f1"),
            ("0001:04:00.0", "1", "enP1p4s0d1"),
            ("0000:00:14.0/usb1/1-2/1-2:1.0", "0", "enx020000000004"),
        ];
        for (index, (device, port, _)) in nics.iter().enumerate() {
            let (nic, device) = (
                sys.path().join(format!("class/net/eth{index}")),
                sys.path().join(device),
            );
            fs::create_dir_all(&nic).unwrap();
            fs::create_dir_all(&device).unwrap();
            std::os::unix::fs::symlink(device, nic.join("device")).unwrap();
            fs::write(nic.join("address"), format!("02:00:00:00:00:0{index}\n")).unwrap();
            fs::write(nic.join("dev_port"), port).unwrap();
        }
        let names: Vec<_> = predict(sys.path()).into_iter().map(|it| it.name).collect();
        assert_eq!(names, nics.map(|(_, _, name)| name));

        // An update adds the driver of the NIC that the kernel probes first.
        let driver = sys.path().join("class/net/eth0/device/driver");
        std::os::unix::fs::symlink("../drivers/bnx2", driver).unwrap();
        let links = predict(sys.path());
        assert_eq!(
            crate::switch::named(&links, "eth0").unwrap().name,
            "enp59s0f0"
        );
    }
}
