//! Asks a portal for the other portals of a target (SendTargets).

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use api::pools::Iscsi;
use hostd_sys::engines;

use crate::driver::program::{self, write_private};
use crate::driver::{DriverError, Result};
use crate::locked;

const LIMIT: Duration = Duration::from_secs(10);
const PORTALS_MAX: usize = 16;

/// The portals that the target advertises, unless it advertises only one. A single address is the
/// portal that was asked, possibly as seen from behind a NAT.
pub(super) fn portals(portal: SocketAddr, settings: &Iscsi) -> Result<BTreeSet<SocketAddr>> {
    match ask(portal, settings, true) {
        // Linux's target accepts an offer of CHAP even if it has no account for discovery.
        Err(DriverError::Program { .. }) if settings.user.is_some() => ask(portal, settings, false),
        result => result,
    }
}

fn ask(portal: SocketAddr, settings: &Iscsi, offers_chap: bool) -> Result<BTreeSet<SocketAddr>> {
    // Pools with the same portal share its record.
    static RECORD: Mutex<()> = Mutex::new(());
    let _record = locked(&RECORD);
    let (ip, port) = (portal.ip(), portal.port());
    let folder = engines::root()?.join(format!("var/lib/iscsi/send_targets/{ip},{port}"));
    let mut values = vec![("address", ip.to_string()), ("port", port.to_string())];
    if let (true, Some(user), Some(secret)) = (offers_chap, &settings.user, &settings.secret) {
        values.push(("auth.authmethod", "CHAP".to_owned()));
        values.push(("auth.username", user.clone()));
        values.push(("auth.password", secret.0.clone()));
    }
    let mut record = "discovery.type = sendtargets\n".to_owned();
    for (name, value) in values {
        record += &format!("discovery.sendtargets.{name} = {value}\n");
    }
    write_private(&folder.join("st_config"), &record)?;
    // A persistent discovery would replace the node records.
    let line = format!("-m discoverydb -t sendtargets -p {portal} -o nonpersistent --discover");
    let output = program::run("iscsiadm", &Vec::from_iter(line.split(' ')), LIMIT);
    fs::remove_dir_all(folder)?;
    Ok(parse(&output?, &settings.target))
}

/// Reads lines of the form `ADDRESS:PORT,GROUP TARGET`.
fn parse(output: &str, target: &str) -> BTreeSet<SocketAddr> {
    let address = |line: &str| {
        let (portal, name) = line.trim().split_once(' ')?;
        let address: SocketAddr = portal.split(',').next()?.parse().ok()?;
        let is_remote = !address.ip().is_unspecified() && !address.ip().is_loopback();
        (name == target && is_remote).then_some(address)
    };
    let addresses = output.lines().filter_map(address).take(PORTALS_MAX);
    let mut addresses: BTreeSet<_> = addresses.collect();
    if addresses.len() == 1 {
        addresses.clear();
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_several_remote_portals_of_the_target_count() {
        let output = "192.0.2.7:3260,1 iqn.a\n[2001:db8::7]:3261,2 iqn.a\n127.0.0.1:3260,1 iqn.a\n\
                      0.0.0.0:3260,1 iqn.a\n192.0.2.8:3260,1 iqn.ab\nnonsense\n";
        let found = Vec::from_iter(parse(output, "iqn.a").iter().map(ToString::to_string));
        assert_eq!(found, ["192.0.2.7:3260", "[2001:db8::7]:3261"]);
        assert!(parse(output, "iqn.ab").is_empty());
    }
}
