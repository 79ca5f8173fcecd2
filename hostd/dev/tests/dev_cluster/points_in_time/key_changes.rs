//! Moves that encrypt, rekey and decrypt a volume, as the guest, a backup and the pool see them.

use std::path::Path;

use hostd_state::records::encryption::alternate_id;

use super::*;

/// The files below `folder` that belong to the copy with this stored ID.
fn files_of(folder: &Path, stored: VolumeId) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            found.extend(files_of(&entry.path(), stored));
        } else if (entry.file_name().to_string_lossy()).starts_with(&stored.to_string()) {
            found.push(entry.path());
        }
    }
    found
}

#[tokio::test]
async fn a_change_of_the_key_keeps_the_contents_and_leaves_one_labelled_copy() -> Result<()> {
    let lvm = json!({"lvm_thin": {"host": "dev-1", "disks": ["sim-1"]}});
    let it = Fixture::start(Some(lvm)).await?;
    it.cluster.set_up_encryption().await?;
    let (mut expected, mut before) = (vec![0; 4 * MIB as usize], Vec::new());
    let steps = [
        (json!({"pool": "pool", "encrypted": true}), true),
        (json!({"pool": "pool", "rekey": true}), false),
        (json!({"rekey": true}), false),
        (json!({"rekey": true}), true),
        (json!({"pool": "pool"}), false),
        (json!({"encrypted": false}), true),
    ];
    for (index, (spec, is_live)) in steps.into_iter().enumerate() {
        it.write(index as u64 * 4096)?;
        expected[index * 4096..][..512].fill(7);
        if !is_live {
            it.power_off().await?;
        }
        let request: api::volumes::VolumeMove = from_value(spec)?;
        it.done(it.api.volume_move("root", &request).await?.task)
            .await?;
        if !is_live {
            it.power_on().await?;
        }
        let mut seen = vec![9; expected.len()];
        it.guest.read(it.vm, it.volume, 0, &mut seen)?;
        assert!(seen == expected, "{request:?}");

        let volume = it.api.volume_get("root").await?;
        assert_eq!(volume.encrypted, request.encrypted != Some(false));
        let stored = volume.stored_as.unwrap_or(volume.id);
        assert!(files_of(it.dir.path(), alternate_id(stored)).is_empty());
        let (labels, data): (Vec<_>, Vec<_>) = files_of(it.dir.path(), stored)
            .into_iter()
            .partition(|path| path.extension().is_some_and(|it| it == "key"));
        let counts = (usize::from(volume.encrypted), 1);
        assert_eq!((labels.len(), data.len()), counts, "{labels:?} {data:?}");
        let sector = fs::read(&data[0])?[..512].to_vec();
        assert_eq!(sector != [7; 512], volume.encrypted, "{request:?}");
        assert_eq!(
            sector != before,
            request.rekey || request.encrypted.is_some()
        );
        before = sector;
    }
    let mut sector = [0; 512];
    it.power_off().await?;
    it.open(None).await?.disks[0].read_at(4096, &mut sector)?;
    assert_eq!(sector, [7; 512]);
    Ok(())
}
