//! Transfers between two data folders.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use api::FaultCode;
use api::ids::PoolId;
use tempfile::TempDir;

use super::wire::{ABSENT, DATA, END, FILE, Frames, MAGIC};
use super::*;
use crate::file::shared::Place;
use crate::file::shared::tests::mounted;
use crate::pools::Places;

pub(crate) const SIZE: u64 = 4 << 20;

struct Elsewhere(Option<PoolId>);

impl Places for Elsewhere {
    fn of_volume(&self, _: VolumeId) -> Option<PoolId> {
        self.0
    }
    fn of_vm(&self, _: VmId) -> Option<PoolId> {
        self.0
    }
    fn is_here(&self, _: VmId) -> bool {
        false
    }
}

/// A host, with everything in `pool` if that is given.
pub(crate) fn host(pool: Option<PoolId>) -> (HostVolumes, TempDir) {
    let data = tempfile::tempdir().unwrap();
    let place = Place {
        data: data.path().to_owned(),
        host: HostId::mint(),
    };
    let own = FileVolumes::open_pool(data.path()).unwrap();
    let volumes = HostVolumes::new(own, place, Arc::new(Elsewhere(pool)));
    volumes
        .shared()
        .extend(pool.map(|pool| (pool, mounted(data.path()))));
    (volumes, data)
}

pub(crate) fn volume(all: &[u32], chain: &[u32], mirrored: bool) -> VolumeFiles {
    VolumeFiles {
        volume: VolumeId::mint(),
        size_bytes: SIZE,
        all: all.to_vec(),
        chain: chain.to_vec(),
        linked: None,
        mirrored,
    }
}

/// Creates sparse files that contain their own names.
pub(crate) fn fill(entries: &[files::Entry]) {
    for entry in entries {
        fs::create_dir_all(entry.path.parent().unwrap()).unwrap();
        let file = File::create(&entry.path).unwrap();
        file.set_len(SIZE).unwrap();
        file.write_all_at(entry.name().as_bytes(), (1 << 20) - 9)
            .unwrap();
    }
}

pub(crate) fn count_files(folder: &Path) -> usize {
    let paths = fs::read_dir(folder).unwrap().map(|it| it.unwrap().path());
    paths
        .map(|path| if path.is_dir() { count_files(&path) } else { 1 })
        .sum()
}

fn plan(volumes: Vec<VolumeFiles>) -> TransferPlan {
    let bases = volumes
        .iter()
        .filter_map(|it| Some((it.linked?, BTreeSet::new())));
    TransferPlan {
        vm: VmId::mint(),
        bases: bases.collect(),
        volumes,
        vm_files: None,
        state_volume: None,
        owners: BTreeSet::new(),
        devices: Vec::new(),
        stale_copies: BTreeMap::new(),
    }
}

fn full_plan() -> TransferPlan {
    let linked = VolumeFiles {
        linked: Some(ImageId::mint()),
        ..volume(&[0], &[0], true)
    };
    let mut plan = plan(vec![
        volume(&[0, 1, 2, 4], &[4, 1, 0], true),
        volume(&[0], &[0], true),
        volume(&[0], &[0], false),
        linked,
    ]);
    plan.vm_files = Some(VmFiles {
        part: VmFilesPart::All,
        dropped: Vec::new(),
        vm: plan.vm,
        snapshots: vec![1, 3],
        suspended: None,
        key_label: false,
        copies: Vec::new(),
    });
    plan
}

async fn sent(source: &HostVolumes, plan: &TransferPlan) -> Vec<u8> {
    let mut stream = Vec::new();
    let bytes = source.send_files(plan, &mut stream).await.unwrap();
    assert_eq!(bytes, stream.len() as u64);
    stream
}

#[tokio::test]
async fn the_record_of_a_finished_import_migrates_with_its_vm() {
    let ((source, _a), (target, _b), mut plan) = (host(None), host(None), full_plan());
    fill(&plan.entries(&source.own));
    let [imported, other] = [0, 1].map(|it| plan.volumes[it].volume);
    plan.vm_files.as_mut().unwrap().copies = vec![imported, other];
    source
        .mark_verified(plan.vm, imported.into())
        .await
        .unwrap();
    let stream = sent(&source, &plan).await;
    target.receive_files(&plan, &mut &stream[..]).await.unwrap();
    assert_eq!(target.is_verified(plan.vm, imported.into()).await, Ok(true));
    assert_eq!(target.is_verified(plan.vm, other.into()).await, Ok(false));
}

#[tokio::test]
async fn immutable_files_arrive_sparse_and_heads_are_empty() {
    let ((source, _a), (target, data), plan) = (host(None), host(None), full_plan());
    fill(&plan.entries(&source.own));
    fs::remove_file(source.own.firmware.path(plan.vm, true)).unwrap();
    let mut stream = sent(&source, &plan).await;
    assert!(stream.len() < SIZE as usize);
    stream.extend(b"next");
    for leftover in plan.entries(&target.own).iter().take(9) {
        fs::write(&leftover.path, "stale").unwrap();
    }
    let mut rest = &stream[..];
    target.receive_files(&plan, &mut rest).await.unwrap();
    assert_eq!(rest, b"next");
    for (from, to) in plan
        .entries(&source.own)
        .iter()
        .zip(plan.entries(&target.own))
    {
        let copy = fs::read(&to.path).ok();
        match to.role {
            files::Role::RawHead => assert!(copy == Some(vec![0; SIZE as usize])),
            files::Role::OverlayHead { .. } => assert!(copy.unwrap().starts_with(b"QFI")),
            _ => assert!(copy == fs::read(&from.path).ok(), "{to:?}"),
        }
        assert!(fs::metadata(&to.path).map_or(0, |it| it.blocks()) * 512 < SIZE / 8);
    }

    let clone = &plan.volumes[3];
    let opened = target.open_incoming(clone.volume, &[0], clone.linked, false);
    let (head, mut backing) = opened.await.unwrap();
    let backing = vec![(backing.remove(0).into(), vmm::disk::qcow2::Format::Raw)];
    let disk = vmm::disk::qcow2::open(head.into(), vmm::disk::Access::ReadWrite, backing).unwrap();
    assert_eq!(disk.size(), SIZE);
    assert_eq!(
        target.remove_files(&plan).await.unwrap_err().code,
        FaultCode::VolumeInUse
    );
    drop(disk);
    for _ in 0..2 {
        target.remove_files(&plan).await.unwrap();
        assert_eq!(count_files(data.path()), 0);
    }
}

#[tokio::test]
async fn the_owners_files_and_a_base_in_use_are_never_touched() {
    let ((source, _a), (target, data), mut plan) = (host(None), host(None), full_plan());
    fill(&plan.entries(&source.own));
    let image = plan.volumes[3].linked.unwrap();
    plan.owners.insert(source.place.host);
    plan.bases.insert(image, [target.place.host].into());
    assert_eq!(
        source.remove_files(&plan).await.unwrap_err().code,
        FaultCode::VmIsHere
    );
    let stream = sent(&source, &plan).await;
    let refused = source.receive_files(&plan, &mut &stream[..]).await;
    assert_eq!(refused.unwrap_err().code, FaultCode::VmIsHere);
    fs::write(target.own.bases.path(image), "own").unwrap();
    target.receive_files(&plan, &mut &stream[..]).await.unwrap();
    target.remove_files(&plan).await.unwrap();
    assert_eq!(fs::read(target.own.bases.path(image)).unwrap(), b"own");
    assert_eq!(count_files(data.path()), 1);
}

#[tokio::test]
async fn every_damaged_or_truncated_stream_fails_and_leaves_no_file() {
    let ((source, _a), (target, data)) = (host(None), host(None));
    let [plan, other] = [(); 2].map(|()| plan(vec![volume(&[0], &[0], false)]));
    fs::write(&plan.entries(&source.own)[0].path, "content").unwrap();
    let stream = sent(&source, &plan).await;
    for at in 0..stream.len() {
        assert!(
            target
                .receive_files(&plan, &mut &stream[..at])
                .await
                .is_err()
        );
        for bit in 0..8 {
            let mut damaged = stream.clone();
            damaged[at] ^= 1 << bit;
            assert!(
                target
                    .receive_files(&plan, &mut &damaged[..])
                    .await
                    .is_err()
            );
            assert_eq!(count_files(data.path()), 0);
        }
    }
    let refused = target.receive_files(&other, &mut &stream[..]).await;
    assert_eq!(refused.unwrap_err().code, FaultCode::TransferInvalid);
}

#[tokio::test]
async fn invalid_frames_with_valid_checksums_are_refused() {
    let (target, data) = host(None);
    let (file, invalid) = ((FILE, SIZE, 0), "transfer_invalid");
    for (mirrored, headers, code) in [
        (false, vec![(FILE, u64::MAX, 0)], "no_space"),
        (false, vec![(ABSENT, 0, 0)], invalid),
        (false, vec![file, file], invalid),
        (false, vec![file, (DATA, SIZE, 1)], invalid),
        (false, vec![file, (DATA, u64::MAX, 1)], invalid),
        (false, vec![file, (DATA, 0, u64::MAX)], invalid),
        (false, vec![file, (DATA, 9, 1), (DATA, 9, 1)], invalid),
        (true, vec![file, (DATA, 0, 1)], invalid),
    ] {
        let plan = plan(vec![volume(&[0], &[0], mirrored)]);
        let (name, mut stream) = (plan.entries(&target.own)[0].name(), MAGIC.to_vec());
        let mut frames = Frames::new(&mut stream);
        for header in headers.into_iter().chain([(END, 0, 0)]) {
            let payload = &[1][..usize::from(header.0 == DATA)];
            frames.write(&name, header, payload).await.unwrap();
        }
        let refused = target.receive_files(&plan, &mut &stream[..]).await;
        assert_eq!(refused.unwrap_err().code.as_str(), code);
        assert_eq!(count_files(data.path()), 0);
    }
}

#[tokio::test]
async fn a_link_in_the_tpm_folder_is_not_followed() {
    let ((source, data), plan) = (host(None), full_plan());
    fill(&plan.entries(&source.own));
    let state = crate::vm_state::tpm::permanent(source.own.firmware.folder(), plan.vm);
    fs::rename(&state, data.path().join("other")).unwrap();
    std::os::unix::fs::symlink(data.path().join("other"), state).unwrap();
    assert!(source.send_files(&plan, &mut Vec::new()).await.is_err());
}

#[tokio::test]
async fn shared_files_open_while_the_source_holds_their_locks() {
    let ((host, _data), vm, volume) = (host(Some(PoolId::mint())), VmId::mint(), VolumeId::mint());
    let progress = crate::Progress::new(api::units::Percent(0));
    host.create(crate::VolumePlan::empty(volume, SIZE), progress)
        .await
        .unwrap();
    let source = (
        host.open(volume, false).await.unwrap(),
        host.tpm(vm).await.unwrap(),
    );
    let (head, _) = host.open_incoming(volume, &[0], None, false).await.unwrap();
    let tpm = host.tpm_incoming(vm).await.unwrap();
    assert!(head.try_lock().is_err() && tpm.lock.try_lock().is_err());
    drop(source);
    host.open(volume, false).await.unwrap();
    host.tpm(vm).await.unwrap();
}
