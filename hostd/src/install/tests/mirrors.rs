//! Members of a firmware RAID, and several disks that hold the same installation.

use std::os::unix::fs::FileExt as _;

use super::power_cuts::CutDisk;
use super::*;
use crate::host::discover::Discovered;
use crate::install::plan::render;

const IMSM: &[u8] = b"Intel Raid ISM Cfg Sig. 1.1.00";
const DDF: &[u8] = b"\xde\x11\xde\x11";

fn write(disk: &Path, offset: u64, bytes: &[u8]) {
    let file = fs::File::options().write(true).open(disk).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

impl FakeMachine {
    /// A disk with the partition table of this plan.
    fn partitioned(&self, name: &str, serial: &str, plan: &Plan) -> PathBuf {
        let disk = self.disk(name, DISK_LEN_MIN, serial);
        let rendered = render(&plan.table, DISK_LEN_MIN).unwrap();
        write(&disk, 0, &rendered.head);
        write(&disk, DISK_LEN_MIN - MIB, &rendered.tail);
        disk
    }

    fn set_attribute(&self, disk: &str, attribute: &str, value: &str) {
        let path = self
            .roots
            .sys
            .join("class/block")
            .join(disk)
            .join(attribute);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, value).unwrap();
    }

    /// The disk that the host runs from, or the text of the rescue screen.
    fn system_disk(&self, cmdline: &Cmdline) -> Result<String, String> {
        match discover::discover(&self.roots, cmdline) {
            Discovered::Run(install) => Ok(install.disk),
            Discovered::Rescue { cause, hint } => Err(format!("{cause}; {hint}")),
            Discovered::Install { why } => panic!("{why}"),
        }
    }
}

#[tokio::test]
async fn a_firmware_raid_member_is_named_and_never_installed_to() {
    // The first four rows are what `mdadm --create` 4.2 writes with `-e imsm` and `-e ddf`.
    for (sector, from_end, anchor, format) in [
        (512, 1024, IMSM, "Intel RST/VROC"),
        (4096, 8192, IMSM, "Intel RST/VROC"),
        (512, 512, DDF, "SNIA DDF"),
        (4096, 512, DDF, "SNIA DDF"),
        (4096, 4096, DDF, "SNIA DDF"),
        (512, 257 * 512, b"\x11\xde\x11\xde", "SNIA DDF"),
    ] {
        let machine = FakeMachine::new();
        let disk = machine.disk("sda", DISK_LEN_MIN, "S-1");
        machine.set_attribute("sda", "queue/logical_block_size", &sector.to_string());
        // A mirror's member also shows the volume's own partition table.
        write(&disk, 510, &[0x55, 0xaa]);
        write(&disk, DISK_LEN_MIN - from_end, anchor);

        let installer = machine.installer();
        let member = format!("firmware RAID member ({format})");
        assert_eq!(installer.status().await.disks[0].content, member);
        let seed = Seed::parse("[install]\ndisk = 'sda'\nerase = 'sda'", "test").unwrap();
        for outcome in [
            installer.start(request("sda", Some("sda"))).await,
            installer.unattended(seed).await,
        ] {
            let error = outcome.unwrap_err();
            assert_eq!(error.code, ErrorCode::Invalid, "{error:?}");
            assert!(error.message.contains(&member), "{error:?}");
            assert!(error.hint.contains("firmware setup"), "{error:?}");
        }
    }
}

#[test]
fn a_seed_still_boots_an_installation_on_a_firmware_raid_member() {
    let machine = FakeMachine::new();
    let disk = machine.partitioned("sda", "S-1", &plan(DISK_LEN_MIN, 512, "0.1.0"));
    write(&disk, DISK_LEN_MIN - 1024, IMSM);
    let disks = machine.installer().inner.candidates();
    assert!(matches!(disks[0].content, Content::FirmwareRaid { .. }));
    assert!(Existing::find(&request("sda", Some("sda")), &disks).is_some());
}

#[test]
fn a_host_does_not_choose_between_two_copies_of_its_installation() {
    let machine = FakeMachine::new();
    let plan = plan(DISK_LEN_MIN, 512, "0.1.0");
    machine.booted_from(plan.partition(TYPE_ESP).unwrap().id);
    let by_id = Cmdline {
        install: Some(plan.table.disk),
        ..Cmdline::default()
    };
    for cmdline in [Cmdline::default(), by_id] {
        machine.partitioned("sda", "S-1", &plan);
        machine.partitioned("sdb", "S-2", &plan);
        assert_eq!(
            machine.system_disk(&cmdline).unwrap_err(),
            "several disks hold this installation: sda (S-1), sdb (S-2); \
             disconnect all but the current one"
        );
        // Missing serial numbers do not prove that two disks are one.
        machine.disk("sda", DISK_LEN_MIN, "");
        machine.disk("sdb", DISK_LEN_MIN, "");
        assert!(machine.system_disk(&cmdline).is_err());
    }

    // A daemon that restarts keeps the mounted disk, whatever was attached since the boot.
    for device in ["/dev/sdb3", "/dev/mapper/lqx-crypt-data-sdb3"] {
        let mounts = format!("{device} /data ext4 rw 0 0\n");
        fs::write(machine.roots.proc.join("mounts"), mounts).unwrap();
        assert_eq!(machine.system_disk(&Cmdline::default()).unwrap(), "sdb");
    }
}

#[test]
fn two_paths_to_one_system_disk_are_not_two_copies() {
    let machine = FakeMachine::new();
    let plan = plan(DISK_LEN_MIN, 512, "0.1.0");
    machine.booted_from(plan.partition(TYPE_ESP).unwrap().id);
    machine.partitioned("sda", "S-1", &plan);
    machine.partitioned("sdb", "S-1", &plan);
    let system_disk = || machine.system_disk(&Cmdline::default());
    assert_eq!(system_disk().unwrap(), "sda");

    // Some arrays report their own serial number for every LUN.
    machine.set_attribute("sda", "device/wwid", "naa.6001");
    machine.set_attribute("sdb", "device/wwid", "naa.6002");
    assert!(system_disk().is_err());
    machine.set_attribute("sdb", "device/wwid", "naa.6001");
    assert_eq!(system_disk().unwrap(), "sda");
}

#[test]
fn the_data_partition_grows_only_into_unused_space() {
    const LEN: u64 = (3 << 40) + 512;
    let enlarged = |machine: &FakeMachine, plan: &Plan| {
        let path = machine.partitioned("sda", "S-1", plan);
        fs::File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .set_len(LEN)
            .unwrap();
        RealDisk::open(&path, plan.table.sector).unwrap()
    };
    let mut plan = plan(DISK_LEN_MIN, 512, "0.1.0");
    let mut grown = plan.table.clone();
    grown.partitions[2].len += (3 << 40) - DISK_LEN_MIN;

    let machine = FakeMachine::new();
    let disk = enlarged(&machine, &plan);
    let cut = CutDisk::open(disk.path(), 0, 1);
    grow::extend_table(&cut).unwrap_err();
    cut.tear();
    assert_eq!(Table::read(&disk, 512).unwrap(), plan.table);
    assert!(grow::extend_table(&disk).unwrap());
    assert_eq!(Table::read(&disk, 512).unwrap(), grown);
    assert!(!grow::extend_table(&disk).unwrap());

    let machine = FakeMachine::new();
    let member = enlarged(&machine, &plan);
    member.write_at(LEN - 1024, IMSM).unwrap();
    assert!(!grow::extend_table(&member).unwrap());

    plan.table.partitions[2].len = MIB;
    let mut foreign = plan.table.partitions[2].clone();
    (foreign.number, foreign.kind, foreign.id) = (4, Uuid::from_u128(4), Uuid::from_u128(4));
    foreign.start += MIB;
    plan.table.partitions.push(foreign);
    assert!(!grow::extend_table(&enlarged(&FakeMachine::new(), &plan)).unwrap());
}

#[tokio::test]
async fn two_paths_are_listed_once_and_an_idle_installer_reads_no_disk() {
    let machine = FakeMachine::new();
    let paths = ["sda", "sdb"].map(|name| machine.disk(name, DISK_LEN_MIN, "S-1"));
    let installer = machine.installer();
    let contents = async || {
        Vec::from_iter(
            installer
                .status()
                .await
                .disks
                .into_iter()
                .map(|it| it.content),
        )
    };
    assert_eq!(contents().await, ["blank, also seen as sdb"]);
    for path in paths {
        write(&path, 0, b"data");
    }
    assert_eq!(contents().await, ["blank, also seen as sdb"]);
    let error = installer.start(request("sda", None)).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::ConsentRequired);
    assert_eq!(contents().await, ["unknown data, also seen as sdb"]);
}
