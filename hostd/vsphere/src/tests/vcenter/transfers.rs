//! Direct reads from a host, and exports.

use super::*;

async fn wait_for(simulator: &Simulator, condition: fn(&Stats) -> bool) {
    hostd_testing::until(async || condition(&simulator.stats().unwrap())).await;
}

#[tokio::test]
async fn reads_use_the_host_and_report_a_fallback() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    let (id, flat) = (create_web(&simulator), file("web/web-flat.vmdk"));
    let host = client.vm_state(&id).await.unwrap().host;
    let mut config = simulator.config().unwrap();
    config.timeouts.fallback = Duration::ZERO;
    let eager = Client::new(config).via_host(host.as_deref());
    let client = client.via_host(host.as_deref());
    let route = async |client: &Client| {
        assert_eq!(client.read_range(&flat, 1, 4).await.unwrap(), [0; 4][..]);
        client.read_route()
    };
    let direct = ReadRoute::Host("127.0.0.1".into());
    assert_eq!(client.file_size(&flat).await, Ok(MIB));
    simulator.expire_sessions().unwrap();
    inject(&simulator, |it| it.fail_next_files = 1);
    assert_eq!(route(&client).await, direct);
    let stats = simulator.stats().unwrap();
    assert_eq!(stats.host_file_requests, stats.file_requests);

    inject(&simulator, |it| it.host_outage = true);
    let fallback = route(&client).await;
    assert!(matches!(
        fallback,
        ReadRoute::Fallback(Error::Unreachable { .. })
    ));
    inject(&simulator, |_| {});
    assert_eq!(route(&client).await, fallback);

    simulator.renew_host_certificate(false).unwrap();
    assert!(matches!(
        route(&eager).await,
        ReadRoute::Fallback(Error::Thumbprint(_))
    ));
    simulator.renew_host_certificate(true).unwrap();
    assert_eq!(route(&eager).await, direct);
}

#[tokio::test]
async fn a_failed_read_is_repeated_twice() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    simulator.rename_datacenter("A+B").unwrap();
    let vm = client.vm(&create_web(&simulator)).await.unwrap();
    let flat = vm.config.unwrap().disks[0].chain[0].sibling("web-flat.vmdk");
    inject(&simulator, |it| it.fail_next_files = 5);
    assert!(client.file_size(&flat).await.unwrap_err().is_temporary());
    assert_eq!(client.file_size(&flat).await, Ok(MIB));
}

#[tokio::test]
async fn a_snapshot_of_a_running_vsan_vm_is_exported() {
    for product in [Product::Vcenter, Product::Esxi] {
        let Some((_directory, simulator, client)) = start(product) else {
            return;
        };
        let mut spec = VmSpec::new("db");
        spec.powered_on = true;
        for capacity in [MIB, 2 * MIB] {
            spec.disks.push(DiskSpec {
                datastore: VSAN_DATASTORE.into(),
                ..DiskSpec::empty(capacity)
            });
        }
        let id = simulator.create_vm(&spec).unwrap();
        simulator.write_random(&id, 1, 0, MIB).unwrap();
        let copy = tokio::spawn(async move {
            let snapshot = client.create_snapshot(&id, "pass-1", "").await?.id;
            let key = client.vm(&id).await?.config.unwrap().disks[1].key;
            let mut export = client
                .export_disk(ExportSource::Snapshot(&snapshot), key)
                .await?;
            let mut stream = Vec::<u8>::new();
            while let Some(piece) = export.read().await? {
                stream.extend_from_slice(&piece);
            }
            export.complete().await?;
            client.remove_snapshot(&id, "pass-1").await?;
            Ok::<_, Error>(stream)
        });
        let stream = copy.await.unwrap().unwrap();
        assert!(stream.starts_with(b"KDMV") && stream.len() as u64 > MIB);
        assert_eq!(stream[12..20], (2 * MIB / 512).to_le_bytes());
        assert_eq!(simulator.stats().unwrap().open_leases, 0);
    }
}

#[tokio::test]
async fn a_lease_is_renewed_until_it_is_dropped_or_lost() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    let id = &create_web(&simulator);
    let key = client.vm(id).await.unwrap().config.unwrap().disks[0].key;
    inject(&simulator, |it| it.lease_timeout_seconds = 5);
    let export = client.export_disk(ExportSource::Vm(id), key).await.unwrap();
    wait_for(&simulator, |it| it.calls_of("HttpNfcLeaseProgress") >= 2).await;
    let blocked = client.create_snapshot(id, "pass-1", "").await.unwrap_err();
    assert!(blocked.is_temporary(), "{blocked}");
    assert!(client.power_on(id).await.unwrap_err().is_temporary());
    drop(export);
    wait_for(&simulator, |it| it.open_leases == 0).await;
    assert_eq!(simulator.stats().unwrap().expired_leases, 0);

    let export = client.export_disk(ExportSource::Vm(id), key).await.unwrap();
    simulator.expire_sessions().unwrap();
    assert!(export.complete().await.unwrap_err().is_temporary());
}
