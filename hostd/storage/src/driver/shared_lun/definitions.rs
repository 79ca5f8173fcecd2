//! The definition of a VM: the tags `lqx.vm=<index>.<part>` on layer 0 of a volume.
//!
//! One change of the metadata replaces all parts, so a definition is never half written.

use std::io;

use api::ids::VolumeId;

use super::{Driver, METADATA_WARNING_PERCENT, names};
use crate::driver::definitions::{Definitions, Reader, pack, unpack};
use crate::driver::{DriverError, Result};

const KEY: &str = "lqx.vm";
/// A tag can have 1024 characters.
const PART_BYTES: usize = 1000;

impl Definitions for Driver {
    fn read_definitions(&self) -> Result<Reader<'_>> {
        let group = self.view()?.group;
        Ok(Box::new(move |stored: VolumeId| {
            let lv = group.lvs.get(&names::layer(stored, 0));
            lv.and_then(|it| from_tags(&it.tags)).transpose()
        }))
    }

    fn write_definition(&self, stored: VolumeId, json: Option<&[u8]>) -> Result<()> {
        let wanted = json.map(to_tags).transpose()?.unwrap_or_default();
        let name = names::layer(stored, 0);
        self.change(&mut |view| {
            // The rest of the area is left for extending the layers of running VMs.
            let bytes = view.group.text_bytes + (wanted.len() * PART_BYTES) as u64;
            if json.is_some() && bytes * 200 / view.area_bytes.max(1) >= METADATA_WARNING_PERCENT {
                let cause = "the datastore's metadata area is nearly full";
                return Err(DriverError::Full(cause.to_owned()));
            }
            match view.group.lv(&name) {
                Err(_) if json.is_none() => Ok(()),
                lv => self.retag(view, &name, &names::retag(&lv?.tags, &[KEY], &wanted)),
            }
        })
    }
}

fn to_tags(json: &[u8]) -> io::Result<Vec<String>> {
    let text = pack(json)?;
    let parts = (text.as_bytes().chunks(PART_BYTES)).map(String::from_utf8_lossy);
    let tags = (parts.enumerate()).map(|(index, part)| format!("{KEY}={index:03}.{part}"));
    Ok(tags.collect())
}

fn from_tags(tags: &[String]) -> Option<io::Result<Vec<u8>>> {
    let values = (tags.iter()).filter_map(|it| it.strip_prefix(KEY)?.strip_prefix('='));
    let mut parts: Vec<_> = values.filter_map(|it| it.split_once('.')).collect();
    parts.sort_unstable();
    (!parts.is_empty()).then(|| unpack(&parts.iter().map(|it| it.1).collect::<String>()))
}

#[cfg(test)]
mod fuzz {
    use super::*;
    use hostd_testing::fuzz;

    #[test]
    fn fuzz_definition_tags() {
        fuzz(300, |random| {
            let json: Vec<u8> = (0..3000).map(|_| random.below(256) as u8).collect();
            let mut tags = to_tags(&json).unwrap();
            assert!(tags.len() > 1 && tags.iter().all(|it| it.len() <= 1024));
            let mut part = tags.swap_remove(random.below(tags.len())).into_bytes();
            random.mutate(&mut part);
            tags.push(String::from_utf8_lossy(&part).into_owned());
            let read = from_tags(&tags).unwrap();
            read.inspect(|it| assert_eq!(*it, json)).is_ok()
        });
    }
}
