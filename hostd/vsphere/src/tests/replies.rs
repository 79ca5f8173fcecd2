//! The parser on replies that the simulator does not give, written from the API's schema.

use hyper::StatusCode;

use super::file;
use crate::inventory::Inventory;
use crate::properties::page;
use crate::session::return_value;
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

/// The VMs of a reply like [`listing`].
pub(super) fn parse(reply: &[u8]) -> Result<Vec<Vm>, Error> {
    let value = return_value("RetrievePropertiesEx", StatusCode::OK, Some(reply), "")?;
    let (objects, _) = page(value)?;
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
fn an_ampersand_in_a_datastore_name_is_escaped_twice() {
    let file = DatastoreFile::parse("DC0", "[R&D] a&b/a.vmdk").unwrap();
    assert_eq!(
        files::target(&file).unwrap(),
        "/folder/a%26b/a.vmdk?dcPath=DC0&dsName=R%2526D"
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
        return_value("Login", status, Some(reply.as_bytes()), "p&ss").unwrap_err()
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
        ("<a>".repeat(100_000), "nested too deeply"),
        ("<a b='/>'>".repeat(100_000), "nested too deeply"),
        ("<a><!--></a>-->".repeat(100_000), "nested too deeply"),
        ("<a><![CDATA[</a>]]>".repeat(100_000), "nested too deeply"),
        ("<a><?x </a>?>".repeat(100_000), "nested too deeply"),
        ("<a/>".repeat(400_001), "too many elements"),
        (format!("<a{attributes}/>"), "too many attributes"),
        (namespaces, "too many attributes"),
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
