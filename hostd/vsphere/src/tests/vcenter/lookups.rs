//! Finding VMs, and what a dry run needs to know about them.

use super::*;

#[tokio::test]
async fn a_registered_vm_is_found_again() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    simulator.create_vm(&VmSpec::new("other")).unwrap();
    let old = create_web(&simulator);
    let uuid = client.vm(&old).await.unwrap().config.unwrap().instance_uuid;
    let new = simulator.reregister(&old, false).unwrap();
    assert!(matches!(client.vm(&old).await, Err(Error::NotFound(_))));
    assert_eq!(client.find_by_instance_uuid(&uuid).await.unwrap(), [new]);
    assert_eq!(simulator.stats().unwrap().listings, 0);

    let new = simulator.reregister(&old, true).unwrap();
    assert!(
        client
            .find_by_instance_uuid(&uuid)
            .await
            .unwrap()
            .is_empty()
    );
    let found = client.find_by_file("[LocalDS_0] web/web.vmdk").await;
    assert_eq!(found.unwrap(), [new]);
}

#[tokio::test]
async fn infrastructure_vms_shared_files_and_port_groups_are_recognized() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    let base = create_web(&simulator);
    simulator.create_snapshot(&base, "gold").unwrap();
    let group = simulator.add_port_group(PORT_GROUP).unwrap();
    let spec = VmSpec {
        linked_clone_of: base.clone(),
        powered_on: true,
        annotation: "VMware vCenter Server Appliance".into(),
        managed_by: "com.vmware.vim.eam".into(),
        addresses: vec!["127.0.0.1".into()],
        nics: vec![NicSpec::vmxnet3("00:50:56:00:00:01", &group)],
        ..VmSpec::new("clone")
    };
    let id = simulator.create_vm(&spec).unwrap();
    let vm = client.vm(&id).await.unwrap();
    assert_eq!(vm.guest_addresses, client.server_addresses().await.unwrap());
    let config = vm.config.unwrap();
    assert!(config.is_vcenter_appliance());
    assert_eq!(config.managed_by, Some(spec.managed_by));
    assert_eq!(config.nics[0].network, PORT_GROUP);
    assert_eq!(config.nics[0].network_id, Some(group));
    let vms = client.list_vms().await.unwrap();
    let siblings = running_siblings(&vms);
    assert_eq!((siblings.len(), &siblings[base.as_str()].id), (1, &id));
}

#[tokio::test]
async fn missing_privileges_are_named_for_each_vm() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    let ids = ["a", "b"].map(|name| simulator.create_vm(&VmSpec::new(name)).unwrap());
    let faults = Faults {
        withheld_privileges: vec![format!("VApp.Export@{}", ids[1])],
        ..Faults::default()
    };
    simulator.set_faults(&faults).unwrap();
    let wanted = [Privilege::CreateSnapshot, Privilege::Export];
    let missing = client.missing_privileges(Entity::Vm, &ids, &wanted).await;
    assert_eq!(missing, Ok(vec![Vec::new(), vec![Privilege::Export]]));
}

#[tokio::test]
async fn a_call_overtakes_the_background_calls_of_300_vms() {
    let Some((_directory, simulator, client)) = start(Product::Vcenter) else {
        return;
    };
    let id = create_web(&simulator);
    client.login().await.unwrap();
    inject(&simulator, |it| it.call_delay_ms = 10);
    let mut monitors = JoinSet::new();
    for _ in 0..300 {
        let (client, id) = (client.clone(), id.clone());
        monitors.spawn(in_background(async move { client.vm_state(&id).await }));
    }
    monitors.join_next().await.unwrap().unwrap().unwrap();
    client.vm_state(&id).await.unwrap();
    let answered = std::iter::from_fn(|| monitors.try_join_next()).count();
    assert!(answered < 150, "the call waited for {answered} others");
}
