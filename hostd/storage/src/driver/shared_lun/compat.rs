//! A datastore that a release wrote is still read completely. See `compat/README.md`.
//!
//! These tests need no device mapper: they copy a logical volume's segments into a file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;

use api::ids::{ImageId, PoolId, VmId, VolumeId};
use serde::Deserialize;
use tempfile::{NamedTempFile, TempDir};
use vmm::disk::qcow2::Format;

use super::cluster::{Identity, RecoveredVolume};
use super::label::Label;
use super::metadata::Group;
use super::{image, names};
use crate::attachment::empty_base;
use crate::convert::Converter;
use crate::driver::{MIB, Object};
use crate::file::FileVolumes;
use crate::fixtures::OpenConverter;
use crate::writer::read_layers;

const ARCHIVE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../compat/ea1d05a9/shared-lun.tar.gz"
);

/// What the release's API reported.
#[derive(Deserialize)]
struct Expected {
    pool: PoolId,
    vm: VmId,
    image: ImageId,
    volumes: BTreeMap<String, VolumeId>,
    total_bytes: u64,
    used_bytes: u64,
}

struct Recorded {
    dir: TempDir,
    expected: Expected,
    group: Group,
    /// In the order of the group's physical volumes.
    luns: [File; 2],
}

impl Recorded {
    fn unpack() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        tar.args(["-xzf", ARCHIVE]).current_dir(&dir);
        assert!(tar.status().unwrap().success());
        let luns = ["lun-0", "lun-1"].map(|name| File::open(dir.path().join(name)).unwrap());
        let labels = luns.each_ref().map(|it| Label::read(it).unwrap().unwrap());
        let [group, copy] =
            [0, 1].map(|at| Group::parse(&labels[at].text(&luns[at]).unwrap()).unwrap());
        assert_eq!((&group.id, group.sequence), (&copy.id, copy.sequence));
        assert!(
            group
                .pvs
                .iter()
                .map(|it| &it.id)
                .eq(labels.iter().map(|it| &it.pv))
        );
        let expected = fs::read(dir.path().join("expected.json")).unwrap();
        Self {
            expected: serde_json::from_slice(&expected).unwrap(),
            dir,
            group,
            luns,
        }
    }

    fn logical_volume(&self, name: &str) -> NamedTempFile {
        let (file, mut position) = (NamedTempFile::new_in(&self.dir).unwrap(), 0);
        for segment in &self.group.lv(name).unwrap().segments {
            let mut bytes = vec![0; segment.bytes as usize];
            self.luns[segment.pv]
                .read_exact_at(&mut bytes, segment.offset)
                .unwrap();
            file.as_file().write_all_at(&bytes, position).unwrap();
            position += segment.bytes;
        }
        file
    }

    /// The first `len` bytes that a guest reads from these layers of a volume.
    fn read(&self, volume: &RecoveredVolume, chain: &[u32], len: usize) -> Vec<u8> {
        let open = |name: String| self.logical_volume(&name).into_file();
        let layer = |number: &u32| (open(names::layer(volume.volume, *number)), Format::Qcow2);
        let mut layers: Vec<_> = chain.iter().map(layer).collect();
        let base = volume
            .base
            .map_or_else(|| empty_base().unwrap(), |it| open(names::base(it)));
        layers.push((base, Format::Raw));
        let converter: Arc<dyn Converter> = Arc::new(OpenConverter);
        let mut disk = read_layers(layers, volume.size_bytes, &converter, None).unwrap();
        let mut bytes = vec![0xff; len];
        disk.read(0, &mut bytes).unwrap();
        bytes
    }
}

#[test]
fn a_released_datastore_describes_itself_and_its_volumes() {
    let Recorded {
        group, expected, ..
    } = Recorded::unpack();
    assert_eq!(names::datastore_name(&group.tags).unwrap(), "SAN Zürich");
    let user = names::value(&group.tags, names::CLUSTER).unwrap();
    assert_eq!(Identity::parse(&user).unwrap().pool, expected.pool);
    assert_eq!(group.total_bytes(), expected.total_bytes);
    assert_eq!(
        group.total_bytes() - group.free_bytes(),
        expected.used_bytes
    );

    let volume = |name: &str, size_mib: u64, chain: &[u32], base| RecoveredVolume {
        volume: expected.volumes[name],
        name: name.to_owned(),
        size_bytes: size_mib * MIB,
        chain: chain.to_vec(),
        last_layer: chain[0],
        base,
        moved_to: None,
        is_incomplete: false,
        key: None,
    };
    let volumes = [
        volume("Café data", 64, &[1, 0], None),
        volume("linked", 1, &[1, 0], Some(expected.image)),
        volume("wide", 1024, &[0], None),
    ];
    assert_eq!(group.recover(), volumes);
    let first = group.lv(&names::layer(volumes[0].volume, 0)).unwrap();
    assert_eq!(first.number(names::LAST), Some(1));
}

#[test]
fn every_layer_of_a_released_datastore_keeps_its_data() {
    const LEN: usize = 1 << 20;
    let recorded = Recorded::unpack();
    let [data, linked, _] = recorded.group.recover().try_into().unwrap();
    // The image is 1 MiB of ones. After the snapshot, the guest wrote the output of `yes`.
    for (volume, len, written, line) in [
        (data, 18 * LEN, 8 * LEN..17 * LEN, b"a\n"),
        (linked, LEN, 64 << 10..128 << 10, b"b\n"),
    ] {
        let mut expected = vec![0; len];
        expected[..LEN].fill(1);
        assert!(recorded.read(&volume, &[0], len) == expected, "{volume:?}");
        expected[written.clone()].copy_from_slice(&line.repeat(written.len() / 2));
        assert!(
            recorded.read(&volume, &volume.chain, len) == expected,
            "{volume:?}"
        );

        let overlay = recorded.logical_volume(&names::layer(volume.volume, 1));
        let below = image::backing_name(overlay.as_file()).unwrap();
        assert_eq!(below, Some(names::layer(volume.volume, 0)));
    }
}

#[tokio::test]
async fn a_released_state_volume_holds_the_tpm_of_its_vm() {
    let recorded = Recorded::unpack();
    let vm = recorded.expected.vm;
    let device = recorded.logical_volume(&Object::VmState(vm, 0).to_string());
    let files = tempfile::tempdir().unwrap();
    let mut debugfs = Command::new("/sbin/debugfs");
    debugfs.args(["-R", "rdump / ."]).arg(device.path());
    let output = debugfs.current_dir(&files).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let pool = FileVolumes::open_shared(files.path(), recorded.dir.path()).unwrap();
    let tpm = pool.standalone().tpm(vm).await.unwrap();
    let state = tpm.folder.join("tpm2-00.permall");
    assert_eq!(fs::metadata(state).unwrap().len(), 1315);
}

#[test]
fn a_marked_volume_is_recovered_as_incomplete_and_is_no_leftover() {
    let mut recorded = Recorded::unpack();
    let name = names::layer(recorded.expected.volumes["wide"], 0);
    let lv = recorded.group.lvs.get_mut(&name).unwrap();
    lv.tags.push(names::tag(names::INCOMPLETE, 1));
    let removal = names::retag(&lv.tags, &[names::INCOMPLETE], &[]);
    assert_eq!(removal, ["--deltag=lqx.incomplete=1"]);
    assert!(recorded.group.has_complete(&name));
    let found = recorded.group.recover();
    let marks: Vec<_> = found.iter().map(|it| it.is_incomplete).collect();
    assert_eq!(marks, [false, false, true]);
}

#[test]
fn the_source_of_a_move_is_recovered_with_its_mark_even_if_that_is_damaged() {
    let mut recorded = Recorded::unpack();
    for (volume, value) in [("linked", "damaged:"), ("wide", "pool.1.nas")] {
        let name = names::layer(recorded.expected.volumes[volume], 0);
        let lv = recorded.group.lvs.get_mut(&name).unwrap();
        lv.tags.push(format!("lqx.moved={value}"));
    }
    let found = recorded.group.recover().into_iter();
    let marks: Vec<_> = found
        .filter_map(|it| Some(it.moved_to?.to_string()))
        .collect();
    assert_eq!(marks, ["damaged_", "pool.1.nas"]);
}

#[test]
fn a_volume_is_recovered_with_its_key_label_and_never_without_it() {
    let mut recorded = Recorded::unpack();
    let label = format!("lqx1.{}.{}", "a".repeat(16), "b".repeat(144));
    for (volume, value) in [("linked", "damaged:"), ("wide", label.as_str())] {
        let name = names::layer(recorded.expected.volumes[volume], 0);
        let lv = recorded.group.lvs.get_mut(&name).unwrap();
        lv.tags.push(format!("lqx.key={value}"));
    }
    let found = recorded.group.recover().into_iter();
    let keys: Vec<_> = found.map(|it| it.key.map(|key| key.to_string())).collect();
    assert_eq!(keys, [None, Some(label)]);
}
