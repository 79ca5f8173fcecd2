//! What a name may look like, and references by name or id.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::{is_combining_mark, is_public_assigned};
use uuid::Uuid;

use crate::schema::ToSchema;

/// Maximum length of a name in characters, and of a DNS label in bytes (RFC 1035 §2.3.4).
pub const NAME_LEN_MAX: usize = 63;

/// A name of 1 to 63 characters: letters and digits of any script, spaces and `-_.()+@`. It must
/// start with a letter or digit, end with a letter, digit, `)` or `+`, and not be a UUID. Names are
/// stored as typed and compared ignoring case and Unicode normalization.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, min_length = 1, max_length = 63)]
pub struct Name(String);

/// The reason a string is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Empty or longer than [`NAME_LEN_MAX`].
    #[error("a name must have 1 to {NAME_LEN_MAX} characters, not {0}")]
    Length(usize),
    /// A character that is not allowed at its position.
    #[error(
        "{0:?} is not allowed here: a name consists of letters and digits, with spaces or \
         `-_.()+@` between them"
    )]
    Character(char),
    /// A character that a tag cannot have at its position.
    #[error(
        "{0:?} is not allowed here: a tag consists of letters and digits, with spaces or \
         `-_.()+@:=/` between them"
    )]
    TagCharacter(char),
    /// A reference to this name would be read as an ID.
    #[error("a name must not be a UUID")]
    LooksLikeId,
}

/// Whether a valid name or ID uses only `a-z`, `0-9` and `-_.`. Clusters below feature level 3
/// accept no other names.
pub fn is_basic(text: &str) -> bool {
    text.bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.'))
}

/// Whether the text is a valid [tag](Name::tag) but not a valid name. Clusters below feature level 4
/// cannot parse it.
pub fn is_tag_only(text: &str) -> bool {
    text.contains([':', '=', '/']) && Name::tag(text).is_ok()
}

impl Name {
    /// Parses a tag: a name that may also have `:`, `=` and `/` inside, such as `env:prod`. Tags are
    /// never used in paths or references.
    pub fn tag(text: &str) -> Result<Self, NameError> {
        Self::checked(text, ":=/").map_err(|error| match error {
            NameError::Character(c) => NameError::TagCharacter(c),
            other => other,
        })
    }

    /// Deserializes a list of [tags](Self::tag), which may be optional.
    pub fn deserialize_tags<'de, D, T>(deserializer: D) -> Result<T, D::Error>
    where
        D: serde::Deserializer<'de>,
        T: From<Vec<Self>> + Default,
    {
        let Some(texts) = Option::<Vec<String>>::deserialize(deserializer)? else {
            return Ok(T::default());
        };
        let tags: Result<Vec<_>, _> = texts.iter().map(|text| Self::tag(text)).collect();
        tags.map(T::from).map_err(serde::de::Error::custom)
    }

    fn checked(text: &str, separators: &str) -> Result<Self, NameError> {
        let length = text.chars().count();
        if !(1..=NAME_LEN_MAX).contains(&length) {
            return Err(NameError::Length(length));
        }
        for (at, c) in text.chars().enumerate() {
            let (first, last) = (at == 0, at + 1 == length);
            let is_separator = separators.contains(c) && !first && !last;
            if !is_separator && !is_allowed(c, first, last) {
                return Err(NameError::Character(c));
            }
        }
        let name = Self(text.to_owned());
        if Uuid::parse_str(&name.key()).is_ok() {
            return Err(NameError::LooksLikeId);
        }
        Ok(name)
    }

    /// The name as typed.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The case-folded NFKD form by which names are compared, ordered and hashed.
    pub fn key(&self) -> Cow<'_, str> {
        if is_basic(&self.0) {
            return Cow::Borrowed(&self.0);
        }
        if self.0.is_ascii() {
            return Cow::Owned(self.0.to_ascii_lowercase());
        }
        // The detour through upper case unifies `ß` with `ss`, and `ς` with `σ`.
        let lower = self.0.nfkd().flat_map(char::to_lowercase);
        let upper = lower.flat_map(char::to_uppercase);
        Cow::Owned(upper.flat_map(char::to_lowercase).nfkd().collect())
    }

    /// A [basic](is_basic) form for DHCP, DNS, certificates and archive paths: `Büro PC` becomes
    /// `buro-pc`. Basic names are unchanged. Different names can have the same result.
    pub fn hostname(&self) -> String {
        if is_basic(&self.0.to_ascii_lowercase()) {
            return self.0.to_ascii_lowercase();
        }
        let key = self.key();
        let unaccented: String = key.chars().filter(|c| !is_combining_mark(*c)).collect();
        let words = unaccented.split(|c: char| !c.is_ascii_alphanumeric());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        let label = words.join("-");
        if unaccented.is_ascii() && (1..=NAME_LEN_MAX).contains(&label.len()) {
            return label;
        }
        // A digest stands in for the letters that have no ASCII form.
        let digest = format!("{:x}", Sha256::digest(key.as_bytes()));
        let prefix = if label.is_empty() { "lqx" } else { &label };
        format!("{prefix:.54}-{digest:.8}")
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Name {}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// Quotes, backslashes, separators and control characters are never allowed, so a name needs no
/// escaping in metric labels, logs or terminals, and cannot traverse a path.
fn is_allowed(c: char, first: bool, last: bool) -> bool {
    match c {
        ' ' | '-' | '_' | '.' | '(' | '@' => !first && !last,
        ')' | '+' => !first,
        // Invisible letters and marks: fillers, the grapheme joiner and variation selectors.
        '\u{34f}'
        | '\u{115f}'
        | '\u{1160}'
        | '\u{17b4}'
        | '\u{17b5}'
        | '\u{3164}'
        | '\u{ffa0}'
        | '\u{180b}'..='\u{180f}'
        | '\u{fe00}'..='\u{fe0f}'
        | '\u{e0100}'..='\u{e01ef}' => false,
        _ if is_combining_mark(c) => !first,
        // Both the compiler's and the library's Unicode tables must know the character.
        _ => c.is_alphanumeric() && is_public_assigned(c),
    }
}

impl FromStr for Name {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::checked(text, "")
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A reference to an object by its id or its name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Ref {
    /// By id.
    Id(Uuid),
    /// By name.
    Name(Name),
}

impl utoipa::PartialSchema for Ref {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
        String::schema()
    }
}

impl utoipa::ToSchema for Ref {}

impl FromStr for Ref {
    type Err = NameError;
    fn from_str(text: &str) -> Result<Self, NameError> {
        match Uuid::parse_str(text) {
            Ok(id) => Ok(Self::Id(id)),
            Err(_) => text.parse().map(Self::Name),
        }
    }
}

impl TryFrom<String> for Ref {
    type Error = NameError;
    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<Ref> for String {
    fn from(reference: Ref) -> Self {
        reference.to_string()
    }
}

impl fmt::Display for Ref {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    #[test]
    fn valid_names_are_kept_as_typed() {
        let basic = ["a", "web", "web-1", "debian-12.img", "0"];
        let other = [
            "DC01",
            "Web Server 01",
            "Bu\u{308}ro-PC",
            "DB (old)",
            "सर्वर",
            "a@b.org",
        ];
        for text in basic.into_iter().chain(other) {
            assert_eq!(name(text).as_str(), text);
            assert_eq!(is_basic(text), basic.contains(&text));
        }
        assert!("ü".repeat(63).parse::<Name>().is_ok());
    }

    #[test]
    fn unsafe_and_ambiguous_names_are_rejected() {
        let id = "0190a0b2-0000-7000-8000-000000000000";
        for bad in [
            "",
            "-a",
            "a-",
            " a",
            "a ",
            "../x",
            "\u{308}a",
            id,
            &"a".repeat(64),
        ] {
            assert!(bad.parse::<Name>().is_err(), "{bad}");
        }
        for c in "/\\\"'`<>&$%;,:=?#*\0\n\t\u{1b}\u{a0}\u{200b}\u{202e}\u{3164}\u{fe0f}".chars() {
            let error = format!("a{c}b").parse::<Name>().unwrap_err();
            assert_eq!(error, NameError::Character(c));
            assert!(!error.to_string().contains(char::is_control));
        }
    }

    #[test]
    fn only_tags_have_separators() {
        for text in ["env:prod", "team=web", "k8s.io/role"] {
            assert_eq!(Name::tag(text).unwrap().as_str(), text);
            assert!(is_tag_only(text) && text.parse::<Name>().is_err());
        }
        for (text, c) in [(":a", ':'), ("a=", '='), ("a,b", ',')] {
            assert_eq!(Name::tag(text), Err(NameError::TagCharacter(c)));
        }
        assert_eq!(Name::tag("Env:Prod"), Name::tag("env:prod"));
    }

    #[test]
    fn comparison_ignores_case_and_normalization_but_not_accents() {
        for (one, other) in [
            ("DC01", "dc01"),
            ("Büro", "BU\u{308}RO"),
            ("Straße", "STRASSE"),
            ("ΟΔΟΣ", "οδος"),
            ("ＰＣ１", "pc1"),
        ] {
            assert_eq!(name(one), name(other));
            assert!(std::collections::HashSet::from([name(one)]).contains(&name(other)));
        }
        assert_ne!(name("Büro"), name("Buro"));
        assert!(name("a") < name("B"));
    }

    #[test]
    fn hostnames_stay_recognizable() {
        for (text, hostname) in [
            ("a_b.c", "a_b.c"),
            ("ESX01.example.org", "esx01.example.org"),
            ("Web Server (01)", "web-server-01"),
            ("Büro-PC", "buro-pc"),
        ] {
            assert_eq!(name(text).hostname(), hostname);
        }
        assert_ne!(name("東京 1").hostname(), name("大阪 1").hostname());
    }

    #[test]
    fn every_letter_yields_a_valid_hostname() {
        let letters = ('0'..='\u{ffff}').map(String::from);
        for text in letters.chain(["ß".repeat(63)]) {
            if let Ok(valid) = text.parse::<Name>() {
                let hostname = valid.hostname();
                assert!(
                    is_basic(&hostname) && hostname.parse::<Name>().is_ok(),
                    "{text}"
                );
            }
        }
    }

    /// Newer tables accept letters that older hosts cannot parse: that needs a new feature level.
    #[test]
    fn the_unicode_version_is_that_of_feature_level_3() {
        let version = char::UNICODE_VERSION.min(unicode_normalization::UNICODE_VERSION);
        assert_eq!(version, (17, 0, 0), "use unicode-normalization 0.1.25");
    }
}
