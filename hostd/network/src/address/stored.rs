//! The last DHCP lease, kept on the state partition.
//!
//! The file holds no times. The clock may be wrong after a power cut, and an outage may outlast the
//! lease, so neither decides whether the address is reused. A renewal therefore writes nothing.

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde_json::{Value, json};
use tracing::warn;

use super::Ipv4Net;
use super::dhcp::Lease;
use super::options::LeaseOptions;

/// The file. Without one, as in the installer, nothing is stored.
pub(super) struct StoredLease(pub(super) Option<PathBuf>);

impl StoredLease {
    /// The lease as an unconfirmed one, if it was granted to this MAC address on this VLAN.
    pub(super) fn load(&self, mac: &[u8], vlan: Option<u16>) -> Option<Lease> {
        let text = match std::fs::read(self.0.as_ref()?) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            text => text,
        };
        let stored = text.ok().and_then(|it| serde_json::from_slice(&it).ok());
        let Some((lease, stored)) = stored.and_then(|it: Value| Some((decode(&it)?, it))) else {
            warn!("ignoring the stored DHCP lease, which is unreadable");
            return None;
        };
        (stored["mac"] == hex::encode(mac) && stored["vlan"] == json!(vlan)).then_some(lease)
    }

    pub(super) fn save(&self, mac: &[u8], vlan: Option<u16>, lease: &Lease) {
        let Some(file) = &self.0 else { return };
        let routes = lease.options.routes.iter();
        let routes: Vec<_> = routes.map(|(to, via)| (to.to_string(), via)).collect();
        let stored = json!({
            "mac": hex::encode(mac),
            "vlan": vlan,
            "address": lease.net.to_string(),
            "gateway": lease.gateway,
            "dns": lease.dns,
            "server": lease.server,
            "search": lease.options.search,
            "ntp": lease.options.ntp,
            "routes": routes,
            "mtu": lease.options.mtu,
        });
        if let Err(error) = super::update_file(file, &stored.to_string()) {
            warn!(%error, "could not store the DHCP lease");
        }
    }

    pub(super) fn forget(&self) {
        if let Some(file) = &self.0
            && let Err(error) = hostd_sys::durable::remove_durably(file)
        {
            warn!(%error, "could not remove the stored DHCP lease");
        }
    }
}

fn decode(stored: &Value) -> Option<Lease> {
    use serde_json::from_value;
    let field = |name: &str| stored[name].clone();
    let routes: Vec<(String, Ipv4Addr)> = from_value(field("routes")).ok()?;
    let routes = routes
        .iter()
        .map(|(to, via)| Some((to.parse().ok()?, *via)));
    let options = LeaseOptions {
        search: from_value(field("search")).ok()?,
        ntp: from_value(field("ntp")).ok()?,
        routes: routes.collect::<Option<_>>()?,
        mtu: from_value(field("mtu")).ok()?,
        hostname: None,
    };
    Some(Lease::unconfirmed(
        Ipv4Net::parse(stored["address"].as_str()?)?,
        from_value(field("gateway")).ok()?,
        from_value(field("dns")).ok()?,
        options,
        from_value(field("server")).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_reused_only_where_it_was_granted() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("dhcp-lease");
        let stored = StoredLease(Some(file.clone()));
        let ip = |last| Ipv4Addr::new(192, 0, 2, last);
        let options = LeaseOptions {
            search: vec!["lab.example".to_owned()],
            ntp: vec![ip(123)],
            routes: vec![("198.51.100.0/24".parse().unwrap(), ip(2))],
            mtu: Some(9000),
            hostname: None,
        };
        let net = Ipv4Net::parse("192.0.2.7/24").unwrap();
        let lease = Lease::unconfirmed(net, Some(ip(1)), vec![ip(53)], options, ip(67));
        stored.save(&[2; 6], Some(10), &lease);
        let content = |it: Lease| (it.net, it.gateway, it.dns, it.options, it.server);
        let loaded = stored.load(&[2; 6], Some(10));
        assert_eq!(loaded.map(content), Some(content(lease)));
        assert_eq!(stored.load(&[4; 6], Some(10)), None);
        assert_eq!(stored.load(&[2; 6], None), None);
        for damaged in ["", "[]", "{\"mac\":\"020202020202\",\"vlan\":10}"] {
            std::fs::write(&file, damaged).unwrap();
            assert_eq!(stored.load(&[2; 6], Some(10)), None);
        }
    }
}
