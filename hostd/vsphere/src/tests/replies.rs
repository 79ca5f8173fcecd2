//! The parser on replies that the simulator does not give, written from the API's schema.

use std::sync::Arc;

use api::users::Secret;
use hyper::StatusCode;

use super::file;
use crate::inventory::Inventory;
use crate::properties::{Object, page};
use crate::session::return_values;
use crate::tls::Pin;
use crate::xml::Element;
use crate::*;

pub(super) fn envelope(body: &str) -> String {
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <s:Envelope xmlns:s=\"http://schemas.xmlsoap.org/soap/envelope/\" \
         xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\">\n<s:Body>\n{body}\n</s:Body>\
         </s:Envelope>"
    )
}

pub(super) fn response(method: &str, value: &str) -> String {
    envelope(&format!(
        "<{method}Response xmlns=\"urn:vim25\"><returnval>{value}</returnval></{method}Response>"
    ))
}

pub(super) fn fault(kind: &str, message: &str, fields: &str) -> String {
    envelope(&format!(
        "<s:Fault><faultcode>ServerFaultCode</faultcode><faultstring>{message}</faultstring>\
         <detail><{kind}Fault xmlns=\"urn:vim25\" xsi:type=\"{kind}\">{fields}</{kind}Fault>\
         </detail></s:Fault>"
    ))
}

/// One page with containers, networks, a datastore and VMs.
pub(super) fn listing() -> String {
    response("RetrievePropertiesEx", include_str!("listing.xml"))
}

fn objects(reply: &[u8]) -> Result<Vec<Object>, Error> {
    let mut values = return_values("RetrievePropertiesEx", StatusCode::OK, Some(reply), "")?;
    Ok(page(values.take("returnval"))?.0)
}

/// PVSCSI controllers on `buses`. The disk on bus N has the key 2000 + N.
pub(super) fn hardware(buses: &[i32]) -> String {
    let devices = buses.iter().map(|bus| {
        format!(
            "<device type='ParaVirtualSCSIController'><key>100{bus}</key>\
         <busNumber>{bus}</busNumber></device>\n<device type='VirtualDisk'><key>200{bus}</key>\
         <controllerKey>100{bus}</controllerKey><unitNumber>0</unitNumber></device>\n"
        )
    });
    devices.collect()
}

pub(super) fn device_url(controller: i32, url: &str, thumbprint: &str) -> String {
    format!(
        "<deviceUrl><key>/vm-1/ParaVirtualSCSIController{controller}:0</key>\n<url>{url}</url>\n\
         <sslThumbprint>{thumbprint}</sslThumbprint>\n<disk>true</disk></deviceUrl>\n"
    )
}

/// Locates a disk in an element that contains both devices and device URLs, without connecting.
pub(super) fn download(xml: &[u8], key: i32) -> Result<(Endpoint, Pin, String), Error> {
    let config = Config {
        endpoint: Endpoint::parse("vc.test:8443")?,
        fingerprint: Fingerprint([1; 32]),
        user: String::new(),
        password: Secret(String::new()),
        check_address: Arc::new(|_| Err("no connection is expected".to_owned())),
        timeouts: Timeouts::default(),
    };
    let both = Element::parse(xml)?;
    export::locate(export::device_url(&both, &both, key)?, &config)
}

/// The VMs of a reply like [`listing`].
pub(super) fn parse(reply: &[u8]) -> Result<Vec<Vm>, Error> {
    let objects = objects(reply)?;
    let mut inventory = Inventory::new("group-d1");
    for object in &objects {
        inventory.add(object)?;
    }
    let vms = objects.iter().filter(|it| it.kind == "VirtualMachine");
    vms.map(|it| vm::parse(it, &inventory)).collect()
}

#[test]
fn a_vapp_member_in_a_nested_datacenter_is_read() {
    let vm = parse(listing().as_bytes()).unwrap().remove(0);
    assert_eq!(vm.datacenter, "Europe/R&D%2f1");
    assert_eq!(vm.folder, ["shop"]);
    assert_eq!(vm.state.power, PowerState::Suspended);
    let config = vm.config.unwrap();
    assert_eq!((config.cpus, config.cores_per_socket), (4, 2));
    assert!(config.controllers[0].shared_bus && !config.efi);
    assert_eq!(config.nics[0].network, "segment");
    assert_eq!(config.cdroms[0].iso.as_deref(), Some("[iso] a.iso"));
    assert_eq!(config.other_devices, ["Serial port 1"]);
    let disk = &config.disks[0];
    assert_eq!((disk.capacity, &*disk.datastore_type), (1 << 30, "NFS41"));
    assert!(disk.encrypted && !disk.rdm);
    assert_eq!(disk.chain[1].to_string(), "[base] gold/gold.vmdk");
    assert_eq!(
        files::target(&disk.chain[0]).unwrap(),
        "/folder/my%20app/app-000001.vmdk?dcPath=Europe/R%2526D%252f1&dsName=nas%20%281%29"
    );
}

#[test]
fn an_ampersand_or_plus_in_a_name_is_escaped_twice() {
    let file = DatastoreFile::parse("A+B", "[R&D+] a&b/a+.vmdk").unwrap();
    assert_eq!(
        files::target(&file).unwrap(),
        "/folder/a%26b/a%2B.vmdk?dcPath=A%252BB&dsName=R%2526D%252B"
    );
}

#[test]
fn unreadable_vms_are_listed_with_the_reason() {
    let vms = parse(listing().as_bytes()).unwrap();
    let reasons = ["\"orphaned\"", "cannot see", "System.Read"];
    assert_eq!(vms.len(), 1 + reasons.len());
    for (vm, expected) in vms[1..].iter().zip(reasons) {
        let reason = vm.config.as_ref().unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
    let unknown = &vms[3].state;
    assert!(!unknown.connected && unknown.power != PowerState::Off);
}

#[test]
fn faults_become_typed_errors() {
    let error = |kind, message, fields| {
        let reply = fault(kind, message, fields);
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return_values("Login", status, Some(reply.as_bytes()), "p&ss").unwrap_err()
    };
    let fields = "<missingPrivileges><entity type=\"Folder\">group-1</entity>\
                  <privilegeIds>System.View</privilegeIds></missingPrivileges>";
    let text = error("NoPermission", "", fields).to_string();
    assert!(text.ends_with("System.View on group-1"), "{text}");
    let fields = "<faultMessage><key>msg.fileio.lock</key></faultMessage>";
    let locked = error("GenericVmConfigFault", "Cannot open the disk", fields);
    assert_eq!(locked, Error::FileLocked("Cannot open the disk".into()));
    assert!(error("HostNotConnected", "", "").is_temporary());
    let echo = error("InvalidRequest", "p&amp;ss\np&amp;amp;ss", "");
    let expected = "the server reported InvalidRequest: *** ***";
    assert_eq!(echo.to_string(), expected);
    assert!(!echo.is_temporary());
}

#[test]
fn xml_is_bounded_before_it_is_parsed() {
    let attributes: String = (0..100).map(|n| format!(" a{n}=''")).collect();
    let namespaces: String = (0..100).map(|n| format!("<a xmlns:n{n}='u'>")).collect();
    for (text, expected) in [
        ("<a>".repeat(100_000), "300 levels deep"),
        ("<a b='/>'>".repeat(100_000), "300 levels deep"),
        ("<a><!--></a>-->".repeat(100_000), "300 levels deep"),
        ("<a><![CDATA[</a>]]>".repeat(100_000), "300 levels deep"),
        ("<a><?x </a>?>".repeat(100_000), "300 levels deep"),
        ("<a/>".repeat(400_001), "400000 elements"),
        (format!("<a{attributes}/>"), "32 attributes"),
        (namespaces, "32 attributes"),
        ("<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>".into(), "DTD"),
    ] {
        let error = Element::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let deepest = "<a>".repeat(300) + &"</a>".repeat(300);
    assert!(Element::parse(deepest.as_bytes()).unwrap().exists());
}

#[test]
fn urls_and_paths_are_checked() {
    for (text, expected) in [
        ("vc.example", "https://vc.example/sdk"),
        ("https://VC.example:443/ui/", "https://vc.example/sdk"),
        ("[2001:db8::1]:8443", "https://[2001:db8::1]:8443/sdk"),
    ] {
        assert_eq!(Endpoint::parse(text).unwrap().to_string(), expected);
    }
    for text in ["", "http://vc", "root:secret@vc", "vc/other", "vc?a=secret"] {
        let error = Endpoint::parse(text).unwrap_err();
        assert!(!error.to_string().contains("secret"));
    }
    for name in ["../../sdk", "/vmfs/volumes/a", "./a", ""] {
        assert!(files::target(&file("a/a.vmdk").sibling(name)).is_err());
    }
}

#[test]
fn the_memory_reservation_is_read() {
    let config = |name: &str, value: &str| {
        assert!(vm::ALL.1.contains(&name));
        let next = "<name>config.hardware</name>";
        let added = format!("<name>{name}</name><val>{value}</val></propSet><propSet>{next}");
        let mut vms = parse(listing().replace(next, &added).as_bytes()).unwrap();
        vms.remove(0).config.unwrap()
    };
    let partial = config("config.memoryAllocation", "<reservation>24</reservation>");
    assert_eq!(partial.memory_reserved_mib, 24);
    let locked = config("config.memoryReservationLockedToMax", "true");
    assert_eq!(locked.memory_reserved_mib, locked.memory_mib);
}

#[test]
fn nested_virtualization_is_read_and_vbs_implies_it() {
    for (name, value, expected) in [
        ("config.nestedHVEnabled", "true", true),
        ("config.nestedHVEnabled", "false", false),
        ("config.flags", "<vbsEnabled>true</vbsEnabled>", true),
    ] {
        assert!(vm::ALL.1.contains(&name));
        let next = "<name>config.hardware</name>";
        let added = format!("<name>{name}</name><val>{value}</val></propSet><propSet>{next}");
        let vm = parse(listing().replace(next, &added).as_bytes())
            .unwrap()
            .remove(0);
        assert_eq!(vm.config.unwrap().nested_virtualization, expected);
    }
}

#[test]
fn links_addresses_and_network_ids_are_read() {
    let vm = parse(listing().as_bytes()).unwrap().remove(0);
    assert_eq!(
        format!("{:?}", vm.guest_addresses),
        "[192.0.2.7, 2001:db8::7]"
    );
    assert_eq!(vm.snapshots[1].parent.as_deref(), Some("snapshot-1"));
    let config = vm.config.unwrap();
    assert_eq!(config.nics[0].network_id.as_deref(), Some("nsx-1"));
    let disk = &config.disks[0];
    assert!(disk.native_4k);
    assert_eq!(disk.links[0].content_id.as_deref(), Some("c0ffee"));
    // The layout omits the extent of the base.
    assert_eq!((disk.links[0].size, disk.links[1].size), (Some(4396), None));
}

#[test]
fn the_free_space_of_an_inaccessible_datastore_is_unknown() {
    for (accessible, free) in [("<accessible>true", Some(400)), ("<accessible>false", None)] {
        let reply = listing().replace("<accessible>true", accessible);
        let objects = objects(reply.as_bytes()).unwrap();
        let datastore = objects.iter().find(|it| it.kind == "Datastore").unwrap();
        assert_eq!(datastores::parse(datastore).free, free);
    }
}

#[test]
fn a_system_error_is_a_refusal_only_for_a_shutdown() {
    let error = |method: &str, kind: &str| {
        let (reply, status) = (fault(kind, "No.", ""), StatusCode::INTERNAL_SERVER_ERROR);
        return_values(method, status, Some(reply.as_bytes()), "").unwrap_err()
    };
    let refused = Error::ShutdownRefused("SystemError: No.".into());
    assert_eq!(error("ShutdownGuest", "SystemError"), refused);
    assert!(error("ShutdownGuest", "HostNotConnected").is_temporary());
    assert!(error("CurrentTime", "SystemError").is_temporary());
}

#[test]
fn a_privilege_that_the_reply_omits_is_not_granted() {
    let reply = Element::parse(b"<r><returnval><entity>vm-1</entity></returnval></r>").unwrap();
    let wanted = [Privilege::Export];
    assert_eq!(
        privileges::missing(&reply, "vm-1", &wanted).unwrap(),
        wanted
    );
    assert!(privileges::missing(&reply, "vm-2", &wanted).is_err());
}

#[test]
fn an_exported_disk_is_never_guessed() {
    for (buses, offered, expected) in [
        (vec![0, 1], vec![1, 0], Some("/1")),
        (vec![1, 2], vec![1, 2], Some("/1")),
        (vec![1, 2], vec![0, 1], Some("/0")),
        (vec![1, 2], vec![1], None),
        (vec![0, 1], vec![0], None),
        (vec![0, 1], vec![1, 1], None),
        (vec![0, 1], vec![1, 3], None),
    ] {
        let url = |number: &i32| device_url(*number, &format!("https://*/{number}"), "");
        let urls: String = offered.iter().map(url).collect();
        let xml = format!("<r>{}{urls}</r>", hardware(&buses));
        let path = download(xml.as_bytes(), 2001).ok().map(|it| it.2);
        assert_eq!(path.as_deref(), expected, "{buses:?}, {offered:?}");
    }
}

#[test]
fn every_download_has_a_pinned_certificate() {
    let (own, supplied) = (
        Pin::Configured(Fingerprint([1; 32])),
        Pin::Supplied(vec![0xab; 20]),
    );
    let sha1 = ["AB"; 20].join(":");
    let locate = |url: &str, thumbprint: &str| {
        let xml = format!(
            "<r>{}{}</r>",
            hardware(&[0]),
            device_url(0, url, thumbprint)
        );
        download(xml.as_bytes(), 2000)
    };
    for (url, thumbprint, server, pin) in [
        ("https://*/a", sha1.as_str(), "vc.test:8443", &own),
        ("https://*:444/a", "", "vc.test:444", &own),
        ("https://esx.test/a", sha1.as_str(), "esx.test", &supplied),
    ] {
        let found = locate(url, thumbprint).unwrap();
        assert_eq!((found.0.authority().as_str(), &found.1), (server, pin));
    }
    for (url, thumbprint) in [
        ("https://esx.test/secret", ""),
        ("https://esx.test/secret", "AB:AB"),
        ("http://esx.test/secret", sha1.as_str()),
        ("https://secret@esx.test/a", sha1.as_str()),
    ] {
        let error = locate(url, thumbprint).unwrap_err().to_string();
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn sha_256_is_preferred_to_sha_1() {
    let sha256 = Fingerprint::of(b"abc");
    let pem = "-----BEGIN CERTIFICATE-----\nYWJj\n-----END CERTIFICATE-----\n";
    for stronger in [
        format!("<sslCertificate>{pem}</sslCertificate>"),
        format!("<certThumbprintList><thumbprint>{sha256}</thumbprint></certThumbprintList>"),
    ] {
        let sha1 = "ab".repeat(20);
        let xml = format!("<r><sslThumbprint>{sha1}</sslThumbprint>{stronger}</r>");
        let pin = Pin::supplied_in(&Element::parse(xml.as_bytes()).unwrap());
        assert_eq!(pin, Some(Pin::Supplied(sha256.0.to_vec())));
    }
}

#[test]
fn a_blocked_vm_is_a_temporary_error() {
    for (kind, expected) in [
        ("QuestionPending", true),
        ("SnapshotLocked", true),
        ("TooManySnapshotLevels", false),
    ] {
        let (kind, message) = (kind.to_owned(), String::new());
        let error = crate::fault::busy_if_blocked(Error::Fault { kind, message });
        assert_eq!(error.is_temporary(), expected, "{error}");
    }
}

#[test]
fn rules_restart_priorities_and_port_policies_are_read_from_their_schemas() {
    let cluster = Element::parse(
        b"<c><dasConfig><enabled>true</enabled><defaultVmSettings>\
          <restartPriority>low</restartPriority></defaultVmSettings></dasConfig>\
          <dasVmConfig><key>vm-1</key><dasSettings>\
          <restartPriority>clusterRestartPriority</restartPriority></dasSettings></dasVmConfig>\
          <rule type='ClusterAffinityRuleSpec'><enabled>true</enabled><name>a</name>\
          <vm>vm-2</vm><vm>vm-1</vm></rule>\
          <rule type='ClusterAntiAffinityRuleSpec'><enabled>false</enabled><name>b</name>\
          <vm>vm-1</vm></rule>\
          <rule type='ClusterVmHostRuleInfo'><enabled>true</enabled><name>c</name>\
          <vmGroupName>g</vmGroupName></rule><group><name>g</name><vm>vm-1</vm></group></c>",
    );
    let mut found = VmSettings::default();
    settings::add_cluster(&cluster.unwrap(), "vm-1", &mut found);
    assert_eq!(
        found.rules,
        [Rule::Together("a".into()), Rule::Other("c".into())]
    );
    assert_eq!(found.restart_priority, "low");

    let port = Element::parse(
        b"<p><vlan type='VmwareDistributedVirtualSwitchTrunkVlanSpec'/><securityPolicy>\
          <macChanges><value>true</value></macChanges>\
          <forgedTransmits><value>true</value></forgedTransmits></securityPolicy>\
          <macManagementPolicy><macChanges>false</macChanges></macManagementPolicy></p>",
    );
    let policy = settings::distributed_policy(&port.unwrap());
    assert!(policy.trunk && policy.forged_transmits && !policy.mac_changes && !policy.promiscuous);
}
