//! The versions of a repository's files in a versioned bucket.
//!
//! A file never changes, so its oldest version is the genuine one.

use std::collections::BTreeMap;

use hyper::Method;
use jiff::Timestamp;
use url::form_urlencoded;

use super::s3::{PAGE_BYTES_MAX, failure, invalid_listing};
use super::{Kind, S3};
use crate::id::Id;
use crate::{Error, Progress, Result};

/// Bounds the memory and time of a listing.
const ENTRIES_MAX: usize = 4_000_000;

/// The versions and delete markers of one file.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Newest first.
    pub(crate) versions: Vec<Version>,
    /// The version IDs of the delete markers.
    pub(super) markers: Vec<String>,
    /// Whether the latest entry is a delete marker.
    pub(super) is_deleted: bool,
    /// The time of the newest entry.
    pub(super) changed_at: Option<Timestamp>,
}

#[derive(Debug)]
pub(crate) struct Version {
    pub(crate) id: String,
    pub(super) etag: String,
}

impl S3 {
    /// Calls `ListObjectVersions`. Keys that are not files of this kind are ignored.
    pub(crate) fn histories(&self, kind: Kind, progress: &Progress) -> Result<Vec<(Id, History)>> {
        let (mut files, mut count) = (BTreeMap::<Id, History>::new(), 0);
        let mut position = Vec::new();
        loop {
            progress.check()?;
            let mut request = self.request(Method::GET, String::new());
            request.query = vec![
                ("versions", String::new()),
                ("encoding-type", "url".into()),
                ("prefix", format!("{}{}", self.prefix, kind.name())),
            ];
            request.query.append(&mut position);
            request.reply_bytes_max = PAGE_BYTES_MAX;
            let reply = self.send(&request)?;
            if reply.status != 200 {
                return Err(failure(&reply));
            }
            let page = str::from_utf8(&reply.body).ok();
            let page = page.filter(|it| it.trim_end().ends_with("</ListVersionsResult>"));
            let page = page.ok_or_else(invalid_listing)?;
            // Empty pages count too, so that a server cannot keep the listing going.
            count += 1;
            for tag in ["Version", "DeleteMarker"] {
                for entry in elements(page, tag) {
                    count += 1;
                    let added = self.add_entry(&mut files, kind, tag == "DeleteMarker", entry);
                    added.ok_or_else(invalid_listing)?;
                }
            }
            if count > ENTRIES_MAX {
                let name = kind.name();
                return Err(Error::Unsupported(format!(
                    "`{name}` has more than {ENTRIES_MAX} versions; add a lifecycle rule"
                )));
            }
            if element(page, "IsTruncated").ok_or_else(invalid_listing)? == "false" {
                return Ok(files.into_iter().collect());
            }
            let key = element(page, "NextKeyMarker").ok_or_else(invalid_listing)?;
            position.push(("key-marker", decode(key)));
            let version = element(page, "NextVersionIdMarker").filter(|it| !it.is_empty());
            position.extend(version.map(|it| ("version-id-marker", it.to_owned())));
        }
    }

    /// `None` if the entry is invalid.
    fn add_entry(
        &self,
        files: &mut BTreeMap<Id, History>,
        kind: Kind,
        is_marker: bool,
        entry: &str,
    ) -> Option<()> {
        let key = decode(element(entry, "Key")?);
        // The configuration file has no ID.
        let id: Id = key.rsplit('/').next()?.parse().unwrap_or_default();
        if self.key(kind, &id) != key {
            return Some(());
        }
        let (history, version) = (files.entry(id).or_default(), element(entry, "VersionId")?);
        let time: Timestamp = element(entry, "LastModified")?.parse().ok()?;
        history.changed_at = history.changed_at.max(Some(time));
        if is_marker {
            history.is_deleted |= element(entry, "IsLatest")? == "true";
            history.markers.push(version.into());
        } else {
            history.versions.push(Version {
                id: version.into(),
                etag: element(entry, "ETag")?.into(),
            });
        }
        Some(())
    }
}

/// The contents of the elements `tag`. S3 gives them no attributes, and escapes `<` in text.
fn elements<'a>(xml: &'a str, tag: &str) -> Vec<&'a str> {
    let (open, close) = (format!("<{tag}>"), format!("</{tag}>"));
    let starts = xml.split(open.as_str()).skip(1);
    let contents = starts.filter_map(|rest| Some(rest.split_once(close.as_str())?.0));
    contents.collect()
}

pub(crate) fn element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    elements(xml, tag).first().copied()
}

/// Reverses `encoding-type=url`.
fn decode(key: &str) -> String {
    let pair = format!("key={key}");
    let mut pairs = form_urlencoded::parse(pair.as_bytes());
    pairs.next().map(|it| it.1.into_owned()).unwrap_or_default()
}
