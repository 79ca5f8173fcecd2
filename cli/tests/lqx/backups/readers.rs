//! The VMs that browse backups: their disks, their limits and their end. The tests take the place
//! of the VM's process, and read the disks themselves.

use api::ids::BackupId;
use api::{ApiError, ErrorCode};
use hostd_dev::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::encryption::{leaks, marked, set_up_encryption};
use super::instant::{damage_a_chunk, disk_of};
use super::*;

pub struct Browser<'a> {
    lab: &'a Lab,
    connection: Connection,
}

impl<'a> Browser<'a> {
    pub fn open(lab: &'a Lab, backup: BackupId, user: &str) -> Result<Self, ApiError> {
        fs::write(lab.file("cluster/disk-readers"), "").unwrap();
        let readers = lab.cluster.hosts[0].file_readers().unwrap();
        let connection = lab.runtime.block_on(readers.connect(backup, user))?;
        Ok(Self { lab, connection })
    }

    /// Speaks the protocol of `vmm::disk::on_demand::wire`. An error is the reader's own.
    pub fn read(&mut self, offset: usize, len: usize) -> Result<Vec<u8>, ApiError> {
        let request = [1, offset as u64, len as u64].map(u64::to_le_bytes);
        let exchange = async {
            self.connection.write_all(request.as_flattened()).await?;
            let header = self.connection.read_u128_le().await?;
            let mut payload = vec![0; (header >> 96) as usize];
            self.connection.read_exact(&mut payload).await?;
            std::io::Result::Ok(((header >> 64) as u32 == 1).then_some(payload))
        };
        let data = self.lab.runtime.block_on(exchange).ok().flatten();
        data.ok_or_else(|| self.connection.failure().unwrap().into())
    }
}

fn back_up(lab: &Lab) -> BackupId {
    text(&lab.json("backup create web")["id"]).parse().unwrap()
}

fn backed_up_web() -> (Lab, Vec<u8>, BackupId) {
    let lab = Lab::start(1);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let backup = back_up(&lab);
    (lab, disk, backup)
}

fn recorded(lab: &Lab) -> usize {
    let count = lab.cluster.hosts[0].read_state(|state| {
        let hosts = state.hosts();
        hosts.map(|it| state.file_readers_on(it.id).len()).sum()
    });
    count.unwrap()
}

fn age(lab: &Lab, seconds: u32) {
    lab.cluster.hosts[0].file_readers().unwrap().age(seconds);
}

fn locks(lab: &Lab) -> usize {
    files_below(&lab.file(REPOSITORY).join("locks")).len()
}

fn fetched_mib(lab: &Lab) -> usize {
    let metrics = lab.ok("metrics");
    let mut lines = metrics.lines();
    let bytes = lines.find_map(|it| it.strip_prefix("lqx_backup_files_fetched_bytes_total "));
    bytes.unwrap().parse::<usize>().unwrap() / MIB
}

#[test]
fn only_what_is_read_is_fetched_and_an_idle_reader_leaves_nothing() {
    let (lab, disk, backup) = backed_up_web();
    lab.ok("vm delete web --volumes");
    let files = || {
        let mut files = files_below(&lab.file(REPOSITORY));
        files.sort();
        files
    };
    let (before, volumes) = (files(), lab.names("volume list"));
    let mut browser = Browser::open(&lab, backup, "anna").unwrap();
    let mut check = |offset: usize, len: usize| {
        assert!(browser.read(offset, len).unwrap() == disk[offset..][..len]);
    };
    for offset in [6 * MIB + 512, 6 * MIB + 65536, 12 * MIB] {
        check(offset, 4096);
    }
    assert_eq!(fetched_mib(&lab), 1);
    // The second of two adjacent reads also fetches the next two chunks.
    check(0, MIB);
    check(MIB, MIB);
    assert_eq!(fetched_mib(&lab), 5);
    check(2 * MIB, 2 * MIB);
    assert_eq!(fetched_mib(&lab), 5);
    assert!(lab.names("vm list").is_empty());
    assert_eq!(lab.names("volume list"), volumes);
    assert_eq!((recorded(&lab), locks(&lab)), (1, 1));

    // A connection that moves nothing does not keep the reader.
    age(&lab, 300);
    assert!(eventually(|| recorded(&lab) == 0));
    assert!(browser.read(0, 512).is_err());
    assert_eq!(files(), before);
    let mut again = Browser::open(&lab, backup, "anna").unwrap();
    assert!(again.read(0, 512).unwrap() == disk[..512]);
}

#[test]
fn a_new_cluster_reads_all_disks_of_an_encrypted_vm_and_stores_no_plaintext() {
    let old = Lab::start(1);
    set_up_encryption(&old);
    add_target(&old, PASSPHRASE, 0);
    old.ok("volume create root --size 3M --encrypted");
    old.ok("volume create data --size 3M --encrypted");
    old.ok("vm create web --memory 64M --disk root --disk data --start");
    let guest = old.cluster.hosts[0].launcher().unwrap();
    for index in 0..2 {
        let (vm, volume) = disk_of(&old, "web", index);
        (guest.write(vm, volume, (index * MIB) as u64, &marked(MIB))).unwrap();
    }
    let backup = back_up(&old);

    let lab = Lab::start(1);
    fs::create_dir_all(lab.file(REPOSITORY).parent().unwrap()).unwrap();
    fs::rename(old.file(REPOSITORY), lab.file(REPOSITORY)).unwrap();
    drop(old);
    add_target(&lab, PASSPHRASE, 0);
    for index in 0..2 {
        let mut expected = vec![vec![0; MIB]; 3];
        expected[index] = marked(MIB);
        let mut browser = Browser::open(&lab, backup, "anna").unwrap();
        assert!(browser.read(0, 3 * MIB).unwrap() == expected.concat());
    }
    assert_eq!((recorded(&lab), locks(&lab)), (1, 1));
    assert!(leaks(&lab).is_empty());
}

#[test]
fn a_download_outlasts_a_deletion_and_a_prune_starts_soon_after_it() {
    let (lab, disk, backup) = backed_up_web();
    let mut browser = Browser::open(&lab, backup, "anna").unwrap();
    lab.ok(&format!("backup delete {backup} --purge"));
    let has_prune = || {
        let jobs = lab.cluster.hosts[0].read_state(|state| state.backup_jobs().count());
        jobs.unwrap() > 0
    };
    // The first deletion on a target queues a prune.
    assert!(has_prune());
    age(&lab, 30);
    for offset in [0, 4 * MIB] {
        assert!(browser.read(offset, 4 * MIB).unwrap() == disk[offset..][..4 * MIB]);
    }
    assert!(has_prune());

    drop(browser);
    age(&lab, 30);
    assert!(eventually(|| !has_prune()));
    assert!(alerts(&lab).is_empty());
    let packs = files_below(&lab.file(REPOSITORY).join("data")).into_iter();
    assert_eq!(packs.filter(|it| it.is_file()).count(), 0);
}

#[test]
fn unused_readers_make_room_at_the_limit_and_a_restart_ends_all() {
    let (mut lab, _, backup) = backed_up_web();
    let open = |user| Browser::open(&lab, backup, user);
    let mut browsers = Vec::from(["a", "b", "c", "d"].map(|user| open(user).unwrap()));
    assert_eq!(open("e").err().unwrap().code, ErrorCode::Exhausted);
    browsers.extend((1..8).map(|_| open("a").unwrap()));
    assert_eq!(open("a").err().unwrap().code, ErrorCode::Exhausted);
    assert_eq!(recorded(&lab), 4);

    browsers.swap_remove(3);
    age(&lab, 30);
    browsers.push(open("e").unwrap());
    for browser in &mut browsers {
        browser.read(0, 512).unwrap();
    }
    assert_eq!((recorded(&lab), locks(&lab)), (4, 4));

    drop(browsers);
    (lab.runtime.block_on(lab.cluster.hosts[0].restart_daemon())).unwrap();
    assert!(eventually(|| recorded(&lab) + locks(&lab) == 0));
    Browser::open(&lab, backup, "a").unwrap();
}

#[test]
fn maintenance_does_not_wait_for_a_reader_and_ends_it_after_its_download() {
    let lab = Lab::start(2);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let mut browser = Browser::open(&lab, back_up(&lab), "anna").unwrap();
    lab.ok("host maintenance on dev-1 --wait");
    assert!(browser.read(0, 512).unwrap() == disk[..512]);
    drop(browser);
    age(&lab, 30);
    assert!(eventually(|| recorded(&lab) == 0));
}

#[test]
fn errors_name_the_target_and_a_damaged_chunk_fails_only_its_reads() {
    let (lab, disk, backup) = backed_up_web();
    fs::rename(lab.file(REPOSITORY), lab.file("away")).unwrap();
    let error = Browser::open(&lab, backup, "anna").err().unwrap();
    assert_eq!(error.code, ErrorCode::Unavailable);
    assert!(error.message.contains("target `vault`"), "{error}");
    assert!(eventually(|| recorded(&lab) == 0));
    fs::rename(lab.file("away"), lab.file(REPOSITORY)).unwrap();

    let _never_repaired = damage_a_chunk(&lab);
    let mut browser = Browser::open(&lab, backup, "anna").unwrap();
    let mut damaged = 0;
    for offset in (0..8).map(|it| it * MIB) {
        match browser.read(offset, 4096) {
            Ok(data) => assert!(data == disk[offset..][..4096]),
            Err(error) => {
                assert_eq!(error.code, ErrorCode::ChecksumMismatch);
                assert!(error.message.contains("target `vault`"), "{error}");
                damaged += 1;
            }
        }
    }
    assert_eq!(damaged, 1);

    let error = browser.read(0, 5 * MIB).unwrap_err();
    assert!(error.message.contains("request is invalid"), "{error}");
    assert!(eventually(|| recorded(&lab) == 0));
}
