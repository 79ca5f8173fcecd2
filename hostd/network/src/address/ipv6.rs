//! Keeps the static IPv6 address on the device that has the IPv4 management address.

use std::path::PathBuf;

use api::system::NetworkSettings;
use ipnet::IpNet;

use super::update_file;
use crate::bridge::BridgeError;
use crate::netlink::Netlink;

pub(super) struct ManagementIpv6 {
    device: Option<String>,
    /// The file that names `device`, so that a restarted daemon can remove an unconfirmed address.
    record: PathBuf,
}

impl ManagementIpv6 {
    pub(super) fn open(record: PathBuf) -> Self {
        let device = Some(hostd_sys::text(&record)).filter(|it| !it.is_empty());
        Self { device, record }
    }

    /// `device` is `None` until the management interface is chosen.
    pub(super) async fn apply(
        &mut self,
        netlink: &Netlink,
        settings: &NetworkSettings,
        device: Option<String>,
    ) -> Result<(), BridgeError> {
        // A daemon restart must not interrupt traffic from the saved address.
        if device.is_none() && settings.ipv6.is_some() {
            return Ok(());
        }
        let is_ipv6 = |address: &IpNet| address.addr().is_ipv6();
        let device = device.filter(|_| settings.ipv6.is_some());
        if self.device != device
            && let Some(old) = &self.device
            && let Some(link) = netlink.link(old).await?
        {
            netlink.set_ipv6_gateway(&link, None).await?;
            netlink.set_addresses(&link, &[], is_ipv6).await?;
        }
        if self.device != device
            && let Err(error) = update_file(&self.record, device.as_deref().unwrap_or_default())
        {
            tracing::warn!(%error, "could not record the IPv6 interface");
        }
        self.device = device;
        if let (Some(ipv6), Some(device)) = (&settings.ipv6, &self.device)
            && let Some(link) = netlink.link(device).await?
        {
            netlink
                .set_addresses(&link, ipv6.address.parse().ok().as_slice(), is_ipv6)
                .await?;
            netlink
                .set_ipv6_gateway(&link, ipv6.gateway.as_ref().and_then(|it| it.parse().ok()))
                .await?;
        }
        Ok(())
    }
}
