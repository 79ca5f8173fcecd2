//! The layout of a VM backup in a restic snapshot.

use std::collections::BTreeMap;

use api::ids::BackupId;
use api::vms::MachineType;
use hostd_state::records::backups::Contents;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A copy of the manifest, for users of `restic` and for snapshots that `restic` has rewritten.
pub(in crate::protection) const MANIFEST_FILE: &str = "vm.json";
pub(in crate::protection) const SEEDS_FILE: &str = "seeds.json";
pub(in crate::protection) const UEFI_FILE: &str = "uefi-variables.bin";
pub(in crate::protection) const TPM_FILE: &str = "tpm-state.bin";
/// The limit for these files, which travel in a restore's log entry. UEFI variables have 528 KiB.
pub(in crate::protection) const SMALL_FILE_LEN_MAX: u64 = 768 << 10;

const FORMAT: u32 = 1;
/// Bounds what a repository can add to the replicated state with each snapshot.
const MANIFEST_LEN_MAX: usize = 64 << 10;

/// The snapshot's metadata, from which a scan rebuilds the catalog entry.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::protection) struct Manifest {
    format: u32,
    pub(in crate::protection) backup: BackupId,
    pub(in crate::protection) notes: String,
    pub(in crate::protection) contents: Contents,
    /// In manifests of 0.5.0 and 0.6.0, overrides the machine type in `contents`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    machine: Option<MachineType>,
    /// In a stored manifest, the settings that the writer's previous release does not know, by
    /// their JSON pointers in `contents.config`. They override `machine` too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    newer: BTreeMap<String, Value>,
}

impl Manifest {
    pub(in crate::protection) fn new(backup: BackupId, notes: String, contents: Contents) -> Self {
        Self {
            format: FORMAT,
            backup,
            notes,
            contents,
            machine: None,
            newer: BTreeMap::new(),
        }
    }

    /// The previous release rejects a setting or machine type that it does not know, but skips such
    /// a value in `newer`.
    pub(in crate::protection) fn into_stored(mut self) -> Self {
        self.newer = self.contents.take_newer();
        self
    }

    /// `None` for the snapshots of other programs and of newer versions.
    pub(in crate::protection) fn parse(metadata: &str) -> Option<Self> {
        let bounded = Some(metadata).filter(|text| text.len() <= MANIFEST_LEN_MAX)?;
        let mut manifest: Self = api::json::from_slice(bounded.as_bytes()).ok()?;
        if let Some(machine) = manifest.machine.take() {
            manifest.contents.config.machine = Some(machine);
        }
        (manifest.contents).restore_newer(std::mem::take(&mut manifest.newer));
        (manifest.format == FORMAT && manifest.contents.is_well_formed()).then_some(manifest)
    }
}

/// Parses [`MANIFEST_FILE`], whose indentation does not count towards the manifest's limit.
pub(in crate::protection) fn parse_file(bytes: &[u8]) -> Option<Manifest> {
    let manifest: Manifest = api::json::from_slice(bytes).ok()?;
    Manifest::parse(&serde_json::to_string(&manifest).ok()?)
}

/// The raw image of the disk with this index.
pub(in crate::protection) fn disk_file(index: usize) -> String {
    format!("disk{index}.raw")
}

/// The archive of the shared folder with this index.
pub(in crate::protection) fn folder_file(index: usize) -> String {
    format!("folder{index}.tar")
}

pub(in crate::protection) fn too_large(name: &str) -> hostd_backup::Error {
    hostd_backup::Error::Invalid(format!("{name} is larger than {SMALL_FILE_LEN_MAX} bytes"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Backups outlive versions: this text must stay readable.
    const STORED: &str = r#"{"format":1,"backup":"01900000-0000-7000-8000-000000000001","notes":"",
        "contents":{"vm":"01900000-0000-7000-8000-000000000002","taken_at":1709208000000,
        "quiesced":true,"config":{"name":"web","memory":512,"vcpus":1,"boot":{"firmware":{}},
        "disks":[{"volume":"01900000-0000-7000-8000-000000000003"}],"nics":[{"network":"lan"}]},
        "disks":[{"volume":"01900000-0000-7000-8000-000000000003","name":"root","size":64}]}}"#;

    #[test]
    fn only_what_the_previous_release_lacks_is_stored_apart() {
        for (machine, stored_machine, newer) in [
            (MachineType::Q35Lqx3, "q35-lqx-3", Value::Null),
            (
                MachineType::Q35Lqx5,
                "q35-lqx-4",
                json!({"/machine": "q35-lqx-5"}),
            ),
        ] {
            let mut manifest = Manifest::parse(STORED).unwrap();
            let config = &mut manifest.contents.config;
            (config.machine, config.deletion_protection) = (Some(machine), true);
            let contents = manifest.contents.clone();
            let stored = json!(manifest.into_stored());
            assert_eq!(stored["contents"]["config"]["machine"], stored_machine);
            assert_eq!(stored["contents"]["config"]["deletion_protection"], true);
            assert_eq!(
                (&stored["machine"], &stored["newer"]),
                (&Value::Null, &newer)
            );
            let read = parse_file(stored.to_string().as_bytes()).unwrap();
            assert_eq!(read.contents, contents);
        }
    }

    #[test]
    fn overrides_apply_in_order_and_unknown_ones_are_skipped() {
        let mut stored: Value = serde_json::from_str(STORED).unwrap();
        let read = |stored: &Value| {
            Manifest::parse(&stored.to_string())
                .unwrap()
                .contents
                .config
        };
        stored["machine"] = "q35-lqx-3".into();
        assert_eq!(read(&stored).machine, Some(MachineType::Q35Lqx3));
        stored["newer"] = json!({
            "/machine": "q35-lqx-4",
            "/nics/0/disconnected": true,
            "/nics/9/disconnected": true,
            "/from_a_later_version": true,
        });
        let config = read(&stored);
        assert_eq!(config.machine, Some(MachineType::Q35Lqx4));
        assert_eq!(config.nics[0].disconnected, Some(true));
    }

    #[test]
    fn only_a_consistent_manifest_of_a_known_format_is_accepted() {
        assert_eq!(Manifest::parse(STORED).unwrap().contents.disks.len(), 1);
        for (good, bad) in [
            (r#""format":1"#, r#""format":2"#),
            (r#""size":64"#, r#""size":18446744073709551615"#),
            (r#""name":"web""#, r#""name":"../web""#),
            ("1709208000000", "18446744073709551615"),
            (
                r#""disks":[{"volume":"01900000-0000-7000-8000-000000000003"}],"#,
                "",
            ),
            (
                r#""quiesced":true"#,
                r#""quiesced":true,"instance_id":"a\nb""#,
            ),
        ] {
            assert!(
                Manifest::parse(&STORED.replace(good, bad)).is_none(),
                "{bad}"
            );
        }
        assert!(Manifest::parse("").is_none());
    }
}
