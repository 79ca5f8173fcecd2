//! Refuses a rollback to a version whose Ceph cannot open this host's pool disks.

/// The major version of Ceph in this image.
pub(super) const RELEASE: u32 = 18;

/// Why a host with pool disks cannot return to a version that has Ceph `previous`, if it cannot.
/// Disks are converted only after the trial.
pub(crate) fn rollback_blocker(previous: u32, is_on_trial: bool) -> Option<String> {
    (previous < RELEASE && !is_on_trial).then(|| {
        format!(
            "this host's disks in the replicated pool need Ceph {RELEASE}, but the previous \
             version has Ceph {previous}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot::record::Record;

    #[test]
    fn an_older_ceph_blocks_a_rollback_after_the_trial() {
        let blocker = rollback_blocker(17, false).unwrap();
        assert!(blocker.ends_with("the previous version has Ceph 17"));
        assert_eq!(rollback_blocker(17, true), None);
        assert_eq!(rollback_blocker(RELEASE, false), None);
    }

    #[test]
    fn a_record_without_a_ceph_version_means_ceph_18() {
        let record: Record = serde_json::from_str(r#"{"previous_level": 4}"#).unwrap();
        assert_eq!(record.previous_ceph, 18);
    }

    #[test]
    fn the_ceph_version_is_that_of_the_image() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../image/base/debian.lock");
        let lock = std::fs::read_to_string(path).unwrap();
        assert!(lock.contains(&format!("/ceph-osd_{RELEASE}.")));
    }
}
