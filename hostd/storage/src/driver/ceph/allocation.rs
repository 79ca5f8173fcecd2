//! Finds the parts of an image that hold data, including those that a clone inherits.

use std::fs::File;
use std::ops::Range;
use std::time::Duration;

use super::Ceph;
use super::revert::{CHUNK, chunks_of};
use crate::allocation::union;
use crate::driver::{DriverError, Result, program};

impl Ceph {
    pub(super) fn scan(&self, image: &str) -> Result<Vec<Range<u64>>> {
        // Ceph knows nothing of writes that are still in this host's page cache.
        if let Some(mapping) = self.mapping(image) {
            File::open(mapping.device())?.sync_all()?;
        }
        let connection = self.connection()?;
        // The scan waits for Ceph as a read would. A timeout in a parent would look like a hole.
        let line = format!("diff --rados-osd-op-timeout=0 --format json {image}");
        let arguments = connection.arguments(&self.config, &line);
        let (diff, log) = program::run_bound_with_log("rbd", &arguments, Duration::MAX)
            .map_err(|error| self.explain(&connection, error))?;
        ranges_of(&diff, &log)
    }
}

/// Extents that Ceph marks as zeroed count as data too: too much is harmless.
fn ranges_of(diff: &str, log: &str) -> Result<Vec<Range<u64>>> {
    // If an object of a clone's parent cannot be examined, librbd logs that and reports a hole.
    if let Some(line) = log.lines().find(|it| it.contains("librbd")) {
        return Err(DriverError::Program {
            program: "rbd",
            status: 0,
            message: line.escape_debug().take(600).collect(),
        });
    }
    let ranges = chunks_of(diff)?.map(|it| it * CHUNK..(it + 1).saturating_mul(CHUNK));
    Ok(union(ranges, u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIFF: &str = r#"[{"offset":1048576,"length":4096,"exists":"true"},
        {"offset":4194304,"length":4194304,"exists":"false"},
        {"offset":22020096,"length":512,"exists":"true"}]"#;

    #[test]
    fn every_object_that_an_extent_touches_may_hold_data() {
        let expected = [0..2 * CHUNK, 5 * CHUNK..6 * CHUNK];
        assert_eq!(ranges_of(DIFF, "").unwrap(), expected);
        assert!(ranges_of("[]\n", "").unwrap().is_empty());
    }

    #[test]
    fn an_incomplete_list_is_no_map() {
        let log = "-1 librbd::io::ObjectRequest: failed to retrieve object snapshot list";
        assert!(ranges_of(DIFF, log).is_err());
        assert!(ranges_of(&DIFF[..DIFF.len() - 1], "").is_err());
        assert!(ranges_of("", "").is_err());
    }
}
