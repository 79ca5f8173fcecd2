//! The text of exported cluster keys. Errors give line numbers, because any word may be a key.
//!
//! ```text
//! limiquantix-keys 1
//! key ID KEY
//! lun WWID LABEL
//! ```

use api::encryption::KeyFile;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use hostd_state::records::encryption::{DataKeyId, KeyLabel};
use hostd_storage::keyring::ClusterKey;
use zeroize::Zeroizing;

use super::verified;

const MAGIC: &str = "limiquantix-keys";
const VERSION: &str = "1";
const KEYS_MAX: usize = 1000;
const COMMENT: &str =
    "# These keys decrypt the cluster's volumes. Keep them secret, and outside the cluster.";
const ID_DIGITS: usize = 16;
const KEY_DIGITS: usize = 64;
const LABEL_PREFIX: &str = "lqx1.";
const LABEL_LEN: usize = 166;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("the file is not an export of cluster keys")]
    NotAKeyFile,
    #[error("the key file was written by a later version")]
    Version,
    #[error("line {0} of the key file is damaged")]
    Line(usize),
    #[error("the key on line {0} of the key file does not match its ID")]
    Key(usize),
    #[error("a key file must have 1 to {KEYS_MAX} keys")]
    Count,
}

impl From<ParseError> for ApiError {
    fn from(error: ParseError) -> Self {
        let hint = "use an intact copy of the exported cluster keys; nothing was changed";
        Self::new(ErrorCode::Invalid, error.to_string(), hint)
    }
}

pub(super) fn render(keys: &[ClusterKey], luns: &[(String, DataKeyId, KeyLabel)]) -> KeyFile {
    let mut text = format!("{COMMENT}\n{MAGIC} {VERSION}\n");
    for key in keys {
        text += &format!("key {} {}\n", key.id(), hex::encode(key.expose()));
    }
    for (wwid, _, label) in luns {
        // The storage target chooses the WWID, which must stay one word.
        let wwid = wwid.replace(|it: char| !it.is_ascii_graphic(), "_");
        text += &format!("lun {wwid} {label}\n");
    }
    let content = Secret(text);
    KeyFile { content }
}

/// The distinct keys of a file, in its order.
pub(super) fn parse(text: &str) -> Result<Vec<ClusterKey>, ParseError> {
    match with_original_lines(text).map(|text| parse_lines(&text)) {
        Some(Ok(keys)) => Ok(keys),
        // Errors refer to the lines that the user has.
        _ => parse_lines(text),
    }
}

/// Restores the header and key lines of an export whose lines were joined or wrapped.
fn with_original_lines(text: &str) -> Option<Zeroizing<String>> {
    let squeeze = |text: &str| text.replace(|c: char| c.is_whitespace() || c == '\u{feff}', "");
    let (text, comment) = (Zeroizing::new(squeeze(text)), squeeze(COMMENT));
    let (mut rest, mut lines) = (text.as_str(), Zeroizing::new(String::new()));
    while !rest.is_empty() {
        rest = if let Some(rest) = rest.strip_prefix(MAGIC) {
            lines.extend([MAGIC, " ", VERSION, "\n"]);
            rest.strip_prefix(VERSION)?
        } else if let Some(rest) = rest.strip_prefix("key") {
            let (id, rest) = rest.split_at_checked(ID_DIGITS)?;
            let (key, rest) = rest.split_at_checked(KEY_DIGITS)?;
            lines.extend(["key ", id, " ", key, "\n"]);
            rest
        } else if rest.starts_with("lun") {
            let (wwid, rest) = rest.split_at(rest.find(LABEL_PREFIX)?);
            let (label, rest) = rest.split_at_checked(LABEL_LEN)?;
            // A line that has lost its label must not swallow the keys of a following export.
            (label.parse::<KeyLabel>().is_ok() && !wwid.contains(MAGIC)).then_some(rest)?
        } else {
            rest.strip_prefix(&comment)?
        };
    }
    Some(lines)
}

fn parse_lines(text: &str) -> Result<Vec<ClusterKey>, ParseError> {
    let (mut has_header, mut ids, mut keys) = (false, Vec::new(), Vec::new());
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [] => {}
            [first, ..] if first.starts_with('#') => {
                if words.windows(2).any(|pair| pair == [MAGIC, VERSION]) {
                    return Err(ParseError::Line(number));
                }
            }
            [MAGIC, VERSION] => has_header = true,
            [MAGIC, _, ..] => return Err(ParseError::Version),
            _ if !has_header => return Err(ParseError::NotAKeyFile),
            ["key", id, digits] => {
                let bytes = hex::decode(digits).map_err(|_| ParseError::Line(number))?;
                let id = id.to_ascii_lowercase();
                let key = verified(&id, &Zeroizing::new(bytes)).ok_or(ParseError::Key(number))?;
                if !ids.contains(&id) {
                    ids.push(id);
                    keys.push(key);
                }
                if keys.len() > KEYS_MAX {
                    return Err(ParseError::Count);
                }
            }
            ["lun", .., label] if label.parse::<KeyLabel>().is_ok() => {}
            _ => return Err(ParseError::Line(number)),
        }
    }
    match keys.is_empty() {
        true => Err(ParseError::Count),
        false => Ok(keys),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const ID: &str = "72cd6e8422c407fb";

    fn example(wwid: &str) -> String {
        let label = KeyLabel::new(ID, &"ab".repeat(72)).unwrap();
        let luns = [(wwid.to_owned(), 1, label)];
        render(&[ClusterKey::new(&[1; 32])], &luns).content.0
    }

    fn ids(text: &str) -> Result<Vec<String>, ParseError> {
        Ok(parse(text)?.iter().map(ClusterKey::id).collect())
    }

    #[test]
    fn a_file_survives_an_editor_and_damage_is_located() {
        let text = example("naa.6");
        let edited = format!("\u{feff}{text}\n{text}").replace('\n', " \r\n");
        assert_eq!(ids(&edited).unwrap(), [ID]);
        for (from, to, error) in [
            (MAGIC, "other", ParseError::NotAKeyFile),
            ("keys 1", "keys 2", ParseError::Version),
            ("01\n", "02\n", ParseError::Key(3)),
            ("01\n", "0\n", ParseError::Line(3)),
            ("ab\n", "", ParseError::Line(4)),
            ("\nkey", "\n#", ParseError::Count),
        ] {
            assert_eq!(ids(&text.replace(from, to)), Err(error));
        }
    }

    proptest! {
        #[test]
        fn no_wwid_and_no_damage_yields_another_key(
            wwid in "[a-z \n\u{85}#]{0,12}",
            damage in prop::collection::vec(any::<(Index, u8)>(), 1..4),
        ) {
            let text = example(&wwid);
            prop_assert_eq!(ids(&text).unwrap(), [ID]);
            let mut bytes = text.into_bytes();
            for (index, byte) in damage {
                let at = index.index(bytes.len());
                bytes[at] = byte;
            }
            if let Ok(found) = ids(&String::from_utf8_lossy(&bytes)) {
                prop_assert_eq!(found, [ID]);
            }
        }
    }
}
