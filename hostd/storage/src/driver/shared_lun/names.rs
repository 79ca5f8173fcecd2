//! The names and tags by which a datastore describes itself. They are a stored format.

use std::fmt::Display;

use api::ids::{ImageId, VolumeId};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;

use super::cluster::{RecoveredVolume, VolumeLabel};
use super::metadata::{Group, Lv};
use crate::driver::{KEY_LABEL, Object, Result, parse_label};

/// On the group: the pool's name.
pub(super) const DATASTORE: &str = "lqx.datastore";
/// Replaces [`DATASTORE`] once the pool has had an encrypted volume, so that releases before 0.5.0
/// find no datastore.
const GUARDED_DATASTORE: &str = "lqx.datastore2";
/// On the group: the cluster that uses it. A released datastore has none.
pub(super) const CLUSTER: &str = "lqx.cluster";
/// On an unfinished logical volume: the reservation key of the host that fills or removes it.
pub(super) const NEW: &str = "lqx.new";
/// On a state volume: the reservation key of the host that may have it mounted.
pub(super) const MOUNTED: &str = "lqx.mounted";
/// On layer 0: the volume's name.
pub(super) const NAME: &str = "lqx.name";
/// On layer 0: the size that the guest sees.
pub(super) const SIZE: &str = "lqx.size";
/// On layer 0: the numbers of the layers, head first, separated by dots.
pub(super) const CHAIN: &str = "lqx.chain";
/// On layer 0: the highest number that [`CHAIN`] has ever had. Absent means 0.
pub(super) const LAST: &str = "lqx.last";
/// On layer 0: an import, restore or move has yet to fill the volume. Unlike [`NEW`], it never
/// causes a removal.
pub(super) const INCOMPLETE: &str = "lqx.incomplete";
/// On layer 0: a [`MoveMark`].
pub(super) const MOVED: &str = "lqx.moved";
/// On layer 0 of a linked clone: its image.
pub(super) const BASE: &str = "lqx.base";
pub(super) const BASE_PREFIX: &str = "base-";

pub(super) fn layer(volume: VolumeId, number: u32) -> String {
    match number {
        0 => volume.to_string(),
        _ => format!("{volume}.{number}"),
    }
}

/// Accepts only the spelling of [`layer`], so that no two logical volumes are the same layer.
pub(super) fn parse_layer(name: &str) -> Option<(VolumeId, u32)> {
    let (volume, number) = name.split_once('.').unwrap_or((name, "0"));
    let (volume, number): (VolumeId, u32) = (volume.parse().ok()?, number.parse().ok()?);
    (layer(volume, number) == name).then_some((volume, number))
}

pub(super) fn base(image: ImageId) -> String {
    format!("{BASE_PREFIX}{image}")
}

/// The object that a logical volume is a part of. A base belongs to none.
pub(super) fn object(name: &str) -> Option<Object> {
    Object::parse(name.split('.').next()?)
}

/// Writes each byte that a tag cannot hold as a colon and two hexadecimal digits.
pub(super) fn tag(key: &str, value: impl Display) -> String {
    let mut tag = format!("{key}=");
    for byte in value.to_string().bytes() {
        match byte.is_ascii_alphanumeric() || b"._-".contains(&byte) {
            true => tag.push(char::from(byte)),
            false => tag += &format!(":{byte:02x}"),
        }
    }
    tag
}

fn raw_value<'a>(tag: &'a str, key: &str) -> Option<&'a str> {
    tag.strip_prefix(key)?.strip_prefix('=')
}

pub(super) fn value(tags: &[String], key: &str) -> Option<String> {
    let mut parts = tags.iter().find_map(|it| raw_value(it, key))?.split(':');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    let text = String::from_utf8(bytes).ok()?;
    Some(text.replace(char::is_control, ""))
}

/// The name of the datastore whose volume group has these tags. `None` for any other group.
pub fn datastore_name(tags: &[String]) -> Option<String> {
    value(tags, GUARDED_DATASTORE).or_else(|| value(tags, DATASTORE))
}

/// The options of `vgchange` that give a datastore this name. A guarded one stays guarded.
pub(super) fn rename(present: &[String], name: &str, guards: bool) -> Vec<String> {
    let key = match guards || value(present, GUARDED_DATASTORE).is_some() {
        true => GUARDED_DATASTORE,
        false => DATASTORE,
    };
    retag(present, &[DATASTORE, GUARDED_DATASTORE], &[tag(key, name)])
}

/// The options of `lvchange` or `vgchange` that leave exactly the `wanted` tags with these `keys`.
pub(super) fn retag(present: &[String], keys: &[&str], wanted: &[String]) -> Vec<String> {
    let has_key = |tag: &str| keys.iter().any(|key| raw_value(tag, key).is_some());
    let old = (present.iter()).filter(|it| has_key(it.as_str()) && !wanted.contains(*it));
    let new = wanted.iter().filter(|it| !present.contains(*it));
    let old = old.map(|it| format!("--deltag={it}"));
    old.chain(new.map(|it| format!("--addtag={it}"))).collect()
}

/// The options of `lvchange` that make layer 0 describe the volume. Empty if it does.
pub(super) fn relabel(lv: &Lv, label: &VolumeLabel) -> Vec<String> {
    let chain: Vec<_> = label.chain.iter().map(u32::to_string).collect();
    let mut wanted = vec![
        tag(NAME, &label.name),
        tag(SIZE, label.size_bytes),
        tag(CHAIN, chain.join(".")),
    ];
    let highest = label.chain.iter().map(|it| u64::from(*it)).max();
    let last = highest.max(lv.number(LAST)).filter(|it| *it > 0);
    wanted.extend(last.map(|it| tag(LAST, it)));
    retag(&lv.tags, &[NAME, SIZE, CHAIN, LAST], &wanted)
}

impl Lv {
    pub(super) fn is_complete(&self) -> bool {
        !self.tags.iter().any(|it| raw_value(it, NEW).is_some())
    }

    pub(super) fn key_label(&self) -> Result<Option<KeyLabel>> {
        parse_label(self.tags.iter().find_map(|it| raw_value(it, KEY_LABEL)))
    }

    pub(super) fn move_mark(&self) -> Option<MoveMark> {
        self.tags
            .iter()
            .find_map(|it| raw_value(it, MOVED))
            .map(MoveMark::read)
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        value(&self.tags, key)?.parse().ok()
    }
}

impl Group {
    pub(super) fn has_complete(&self, name: &str) -> bool {
        self.lvs.get(name).is_some_and(Lv::is_complete)
    }

    /// The logical volumes of an object, complete or not, with layer 0 first.
    pub(super) fn parts(&self, of: Object) -> Vec<&str> {
        let prefix = of.to_string();
        let from = self.lvs.range(prefix.clone()..).map(|it| it.0.as_str());
        let parts = from.take_while(|it| it.starts_with(&prefix));
        parts.filter(|it| object(it) == Some(of)).collect()
    }

    /// The volumes whose creation has ended, as their tags describe them.
    pub(super) fn recover(&self) -> Vec<RecoveredVolume> {
        let mut found = Vec::new();
        for (name, lv) in self.lvs.iter().filter(|it| it.1.is_complete()) {
            let Some((volume, 0)) = parse_layer(name) else {
                continue;
            };
            let chain = value(&lv.tags, CHAIN).unwrap_or_default();
            let chain: Option<Vec<u32>> = chain.split('.').map(|it| it.parse().ok()).collect();
            let (Some(chain), Some(size_bytes), Ok(key)) = (chain, lv.number(SIZE), lv.key_label())
            else {
                tracing::warn!(%volume, "a volume lacks valid tags, and is not recovered");
                continue;
            };
            let parts = self.parts(Object::Volume(volume));
            let numbers = parts.into_iter().filter_map(parse_layer).map(|it| it.1);
            found.push(RecoveredVolume {
                volume,
                name: value(&lv.tags, NAME).unwrap_or_default(),
                size_bytes,
                chain,
                last_layer: numbers.max().unwrap_or(0),
                base: value(&lv.tags, BASE).and_then(|it| it.parse().ok()),
                is_incomplete: value(&lv.tags, INCOMPLETE).is_some(),
                moved_to: lv.move_mark(),
                key,
            });
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_a_tag() {
        let tags = [tag(DATASTORE, "a b:ü-1")];
        assert_eq!(tags, ["lqx.datastore=a:20b:3a:c3:bc-1"]);
        assert_eq!(datastore_name(&tags).unwrap(), "a b:ü-1");
        assert_eq!(datastore_name(&["lqx.datastore=a:2".to_owned()]), None);
    }

    #[test]
    fn a_guarded_datastore_never_regains_the_tag_of_earlier_releases() {
        let [plain, guarded] = ["lqx.datastore=a", "lqx.datastore2=a"].map(|it| [it.to_owned()]);
        assert!(rename(&plain, "a", false).is_empty());
        assert_eq!(
            rename(&plain, "a", true),
            ["--deltag=lqx.datastore=a", "--addtag=lqx.datastore2=a"]
        );
        assert_eq!(
            rename(&guarded, "b", false),
            ["--deltag=lqx.datastore2=a", "--addtag=lqx.datastore2=b"]
        );
        assert_eq!(value(&guarded, DATASTORE), None);
        assert_eq!(datastore_name(&guarded).unwrap(), "a");
    }

    #[test]
    fn only_tags_that_differ_are_changed() {
        let present = ["lqx.size=1", "lqx.chain=0", "lqx.base=x"].map(str::to_owned);
        let wanted = [tag(SIZE, 1), tag(CHAIN, "1.0")];
        assert_eq!(
            retag(&present, &[SIZE, CHAIN], &wanted),
            ["--deltag=lqx.chain=0", "--addtag=lqx.chain=1.0"]
        );
    }

    #[test]
    fn layers_belong_to_their_volume_and_bases_to_none() {
        let volume = VolumeId::mint();
        for number in [0, 12] {
            let name = layer(volume, number);
            assert_eq!(parse_layer(&name), Some((volume, number)));
            assert_eq!(object(&name), Some(Object::Volume(volume)));
        }
        for suffix in ["0", "01", "+1"] {
            assert_eq!(parse_layer(&format!("{volume}.{suffix}")), None);
        }
        assert_eq!(object(&base(ImageId::mint())), None);
    }
}
