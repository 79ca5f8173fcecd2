//! Encrypted volumes in local storage, under a state that the tests edit.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use api::FaultCode;
use api::ids::{HostId, ImageId, VmId};
use api::images::ImageFormat;
use api::units::{Millis, Percent};
use hostd_state::State;
use hostd_state::records::encryption::{Tables, alternate_id};
use serde_json::{Value, json};

use super::*;
use crate::export::Disk;
use crate::file::overlays::tests::open;
use crate::file::shared::Place;
use crate::fixtures::qcow2_image;
use crate::keyring::ClusterKey;
use crate::pools::Places;
use crate::pools::moves::{MovePlan, Rekey};
use crate::pools::transfer::VolumeFiles;
use crate::{CopyPlan, Overlay, Progress, Source, VolumePlan, locked};

const SIZE: u64 = 1 << 20;
const MARKER: [u8; 16] = *b"a guest's secret";

#[derive(Default)]
struct Edited {
    volumes: Mutex<Vec<Value>>,
    tables: Mutex<Tables>,
}

impl Places for Edited {
    fn of_volume(&self, _: VolumeId) -> Option<PoolId> {
        None
    }
    fn of_vm(&self, _: VmId) -> Option<PoolId> {
        None
    }
    fn is_here(&self, _: VmId) -> bool {
        true
    }
    fn read(&self, reader: &mut dyn FnMut(&State)) {
        let mut state = json!(State::default());
        state["volumes"] = json!(*locked(&self.volumes));
        state["encryption"] = json!(*locked(&self.tables));
        reader(&serde_json::from_value::<State>(state).unwrap());
    }
}

/// A host with cluster keys 1 and 2, and data keys 1 and 2.
struct Fixture {
    host: HostVolumes,
    state: Arc<Edited>,
    data: tempfile::TempDir,
}

fn wrapped(cluster_key: u8, data_key: u8) -> KeyLabel {
    let key = Key::from_bytes(&Vec::from_iter(data_key..data_key + 64)).unwrap();
    ClusterKey::new(&[cluster_key; 32]).wrap(&key)
}

impl Fixture {
    fn new() -> Self {
        let (data, state) = (tempfile::tempdir().unwrap(), Arc::new(Edited::default()));
        let place = Place {
            data: data.path().to_owned(),
            host: HostId::mint(),
        };
        let host = HostVolumes::new(open(data.path()), place, state.clone());
        let it = Self { host, state, data };
        for key in [1_u8, 2] {
            it.host.keyring().insert(ClusterKey::new(&[key; 32]));
            it.set_label(key.into(), Some(wrapped(1, key)));
        }
        it
    }

    fn set_label(&self, key: DataKeyId, label: Option<KeyLabel>) {
        locked(&self.state.tables).data_keys.insert(key, label);
    }

    fn volume(&self, key: Option<DataKeyId>) -> VolumeId {
        let id = VolumeId::mint();
        locked(&self.state.volumes).push(json!({
                    "id": id, "name": format!("disk-{id}"), "host": self.host.place.host, "size": 1,
                    "phase": VolumePhase::Ready, "created_at": Millis(0), "revision": 1,
        }));
        locked(&self.state.tables)
            .volumes
            .extend(key.map(|key| (id, key)));
        id
    }

    fn image(&self, format: ImageFormat, bytes: &[u8]) -> Source {
        let image = ImageId::mint();
        fs::write(self.host.own.image_path(image), bytes).unwrap();
        Source {
            image,
            format,
            part: None,
            linked: None,
        }
    }

    fn path(&self, stored: VolumeId, extension: &str) -> PathBuf {
        self.data
            .path()
            .join(format!("volumes/{stored}.{extension}"))
    }

    async fn create(&self, volume: VolumeId, from: Option<Source>) -> Result<(), Fault> {
        let plan = VolumePlan {
            from,
            ..VolumePlan::empty(volume, SIZE)
        };
        self.host.create(plan, Progress::new(Percent(0))).await
    }

    async fn read(&self, volume: VolumeId, linked: Option<ImageId>) -> Result<[u8; 16], Fault> {
        let (converter, mut bytes) = (&self.host.own.converter, [0; 16]);
        let mut disk = Disk::open(&self.host, converter, (volume, SIZE), &[0], linked).await?;
        disk.read(0, &mut bytes).unwrap();
        Ok(bytes)
    }

    async fn assert_holds_marker(&self, volume: VolumeId) {
        assert_eq!(self.read(volume, None).await, Ok(MARKER));
        let label = self.host.label(KeyOwner::Volume(volume)).unwrap();
        let stored = self.host.stored(volume);
        let bytes = fs::read(self.path(stored, "raw")).unwrap();
        assert_eq!(bytes.starts_with(&MARKER), label.is_none());
        assert_eq!(self.host.own.key_label(stored).unwrap(), label);
    }
}

#[tokio::test]
async fn images_and_copies_are_stored_under_the_key_of_their_target() {
    let it = Fixture::new();
    let raw = it.image(ImageFormat::Raw, &MARKER);
    let packed = it.image(ImageFormat::Qcow2, &qcow2_image(SIZE, &MARKER));
    let mut of = it.volume(Some(1));
    it.create(of, Some(raw)).await.unwrap();
    let template = it.image(ImageFormat::Raw, &fs::read(it.path(of, "raw")).unwrap());
    locked(&it.state.tables).images.insert(template.image, 1);
    for (from, key) in [(packed, 1), (template, 1), (template, 2)] {
        let volume = it.volume(Some(key));
        it.create(volume, Some(from)).await.unwrap();
        it.assert_holds_marker(volume).await;
    }
    for key in [Some(1), Some(2), None, Some(1)] {
        let volume = it.volume(key);
        let plan = CopyPlan {
            volume,
            size_bytes: SIZE,
            of,
            files: vec![0],
            linked: None,
            is_head: true,
        };
        it.host.copy(plan, Progress::new(Percent(0))).await.unwrap();
        it.assert_holds_marker(volume).await;
        of = volume;
    }

    let (clone, linked) = (it.volume(Some(1)), Some(SIZE));
    let refused = it.create(clone, Some(Source { linked, ..raw })).await;
    assert_eq!(refused.unwrap_err().code, FaultCode::PoolUnsupported);
    it.create(clone, Some(Source { linked, ..template }))
        .await
        .unwrap();
    assert_eq!(it.read(clone, Some(template.image)).await, Ok(MARKER));
}

#[tokio::test]
async fn nothing_is_read_or_written_before_the_key_opens() {
    let it = Fixture::new();
    let volume = it.volume(Some(1));
    it.set_label(1, None);
    assert_eq!(
        it.create(volume, None).await.unwrap_err().code,
        FaultCode::KeyUnavailable
    );
    assert!(it.host.list().await.unwrap().is_empty());

    it.set_label(1, Some(wrapped(3, 1)));
    it.create(volume, None).await.unwrap();
    assert_eq!(
        it.read(volume, None).await.unwrap_err().code,
        FaultCode::KeyUnavailable
    );
    assert!(it.host.open_writer(volume).await.is_err());

    it.host.keyring().insert(ClusterKey::new(&[3; 32]));
    let mut writer = it.host.open_writer(volume).await.unwrap();
    writer.write(0, &MARKER).unwrap();
    writer.finish().unwrap();
    it.assert_holds_marker(volume).await;
    it.host.remove(volume).await.unwrap();
    assert!(!it.path(volume, "key").exists());
}

#[tokio::test]
async fn a_label_follows_a_rewrap_but_never_yields_to_another_key() {
    let it = Fixture::new();
    let (volume, image) = (it.volume(Some(1)), it.image(ImageFormat::Raw, &MARKER));
    it.create(volume, Some(image)).await.unwrap();
    it.set_label(1, Some(wrapped(2, 1)));
    assert_eq!(it.read(volume, None).await, Ok(MARKER));
    assert!(it.host.find_key_change(volume).await.unwrap().is_none());
    it.host.refresh_key_label(volume).await.unwrap();
    it.assert_holds_marker(volume).await;

    for (text, code) in [
        ("damaged".to_owned(), FaultCode::WrongKey),
        (wrapped(3, 1).to_string(), FaultCode::KeyUnavailable),
        (wrapped(1, 2).to_string(), FaultCode::WrongKey),
    ] {
        fs::write(it.path(volume, "key"), &text).unwrap();
        assert_eq!(it.read(volume, None).await.unwrap_err().code, code);
        assert_eq!(
            it.host.refresh_key_label(volume).await.unwrap_err().code,
            code
        );
        it.create(volume, None).await.unwrap();
        assert_eq!(fs::read_to_string(it.path(volume, "key")).unwrap(), text);
    }
    locked(&it.state.tables).volumes.clear();
    assert_eq!(
        it.read(volume, None).await.unwrap_err().code,
        FaultCode::WrongKey
    );
}

#[tokio::test]
async fn a_volume_is_used_and_found_under_its_alternate_id() {
    let it = Fixture::new();
    let (volume, image) = (it.volume(Some(1)), it.image(ImageFormat::Raw, &MARKER));
    locked(&it.state.tables).alternates.insert(volume);
    fs::write(it.path(volume, "raw"), "the old copy").unwrap();
    it.create(volume, Some(image)).await.unwrap();
    it.assert_holds_marker(volume).await;
    let listed = it.host.list().await.unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|it| (it.id, it.size_bytes))),
        [(volume, SIZE)]
    );
    let overlay = Overlay { volume, number: 1 };
    it.host
        .create_overlay(overlay, 0, SIZE, false)
        .await
        .unwrap();
    assert!(it.path(alternate_id(volume), "1.qcow2").exists());
    assert_eq!(it.host.overlays().await.unwrap(), [overlay]);

    // The state is restored from before the volume was encrypted.
    *locked(&it.state.tables) = Tables::default();
    assert_eq!(
        it.host.find_key_change(volume).await.unwrap_err().code,
        FaultCode::VolumeChanged
    );
    fs::remove_file(it.path(volume, "raw")).unwrap();
    let change = EncryptionChange::VolumeFound {
        volume,
        label: Some(wrapped(1, 1)),
        alternate: true,
    };
    assert_eq!(it.host.find_key_change(volume).await, Ok(Some(change)));
}

#[tokio::test]
async fn a_move_never_reads_its_source_with_another_key() {
    let it = Fixture::new();
    let volume = it.volume(Some(1));
    it.create(volume, None).await.unwrap();
    it.set_label(1, Some(wrapped(1, 2)));
    let files = (it.host.places).query(|state| Some(VolumeFiles::of(state.volume(volume)?, false)));
    let old = it.host.key(KeyOwner::Volume(volume)).unwrap();
    let plan = MovePlan {
        volume: Some((files.unwrap(), None)),
        vm_files: None,
        to: None,
        rekey: Some(Rekey { old, new: None }),
    };
    let copied = it.host.copy_to_pool(plan, Progress::new(Percent(0))).await;
    assert_eq!(copied.unwrap_err().code, FaultCode::WrongKey);
}

#[tokio::test]
async fn a_second_copy_is_deleted_with_its_volume_unless_it_is_the_only_one() {
    let it = Fixture::new();
    locked(&it.state.tables).current = Some(ClusterKey::new(&[1; 32]).id());
    let volume = it.volume(Some(1));
    let second = it.path(alternate_id(volume), "raw");
    fs::write(&second, MARKER).unwrap();
    it.host.remove(volume).await.unwrap();
    assert!(second.exists());

    it.create(volume, None).await.unwrap();
    it.host.remove(volume).await.unwrap();
    assert!(!second.exists() && !it.path(volume, "raw").exists());
}
