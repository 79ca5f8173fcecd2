//! A change of a host's network suspends that host's failover.

use anyhow::{Context as _, Result};
use api::FaultCode;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};

#[tokio::test]
async fn both_network_endpoints_suspend_failover_unless_only_dns_changes() -> Result<()> {
    let cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(0)?;
    let condition = async |host: &str| -> Result<Option<FaultCode>> {
        Ok(api.host_get(host).await?.condition.map(|it| it.code))
    };

    let dns = from_value(json!({"dns": ["127.0.0.53"]}))?;
    api.system_network_set(&dns).await?;
    assert_eq!(condition("dev-1").await?, None);

    // A new cluster raises its level within seconds.
    let mut mtu = 1500;
    let mut bond = || {
        mtu += 1;
        let uplink = json!({"name": "lan", "nics": ["eth0", "eth1"], "mtu": mtu});
        json!({"nic": "lan", "uplinks": [uplink]})
    };
    let code = retry(async || {
        api.system_network_set(&from_value(bond())?).await?;
        condition("dev-1").await?.context("not suspended")
    });
    assert_eq!(code.await?, FaultCode::FailoverSuspended);

    assert_eq!(condition("dev-2").await?, None);
    let request = from_value(json!({"settings": bond()}))?;
    api.host_network_set("dev-2", &request).await?;
    let code = retry(async || condition("dev-2").await?.context("not suspended"));
    assert_eq!(code.await?, FaultCode::FailoverSuspended);
    assert_eq!(condition("dev-3").await?, None);
    Ok(())
}
