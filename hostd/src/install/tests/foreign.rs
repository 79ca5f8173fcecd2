//! Disks that VMware has used.

use super::*;
use crate::install::plan::render;

#[tokio::test]
async fn esxi_and_vmfs_are_named_and_need_consent() {
    const VMFS: &str = "AA31E02A400F11DB9590000C2911D1B8";
    const OS_DATA: &str = "4EB2EA3978554790A79EFAE495E21F8D";
    for (types, words) in [
        (&[VMFS][..], "VMware VMFS datastore"),
        (&[], "VMware VMFS datastore"),
        (&[OS_DATA, VMFS], "VMware ESXi and a VMFS datastore"),
        (&["9D27538040AD11DBBF97000C2911D1B8"], "VMware ESXi"),
        (&["381CFCCC728811E092EE000C2911D0B2"], "VMware vSAN"),
    ] {
        let machine = FakeMachine::new();
        let disk = RealDisk::open(&machine.disk("sda", DISK_LEN_MIN, "S-1"), 512).unwrap();
        if types.is_empty() {
            disk.write_at(MIB, b"\x0d\xd0\x01\xc0").unwrap();
        } else {
            let mut table = plan(DISK_LEN_MIN, 512, "0.1.0").table;
            for (partition, kind) in table.partitions.iter_mut().zip(types) {
                partition.kind = kind.parse().unwrap();
            }
            let rendered = render(&table, DISK_LEN_MIN).unwrap();
            disk.write_at(0, &rendered.head).unwrap();
            disk.write_at(DISK_LEN_MIN - MIB, &rendered.tail).unwrap();
        }
        let installer = machine.installer();
        assert_eq!(installer.status().await.disks[0].content, words);
        let error = installer
            .start(request("size < 1TB", None))
            .await
            .unwrap_err();
        assert_eq!(error.message, format!("sda is not blank: {words}"));
    }
}
