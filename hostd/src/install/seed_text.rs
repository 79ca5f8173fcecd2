//! Reads a seed in the encodings that editors and shells write.

use std::char::REPLACEMENT_CHARACTER;

use serde::de::DeserializeOwned;

/// Decodes UTF-8 or UTF-16 and normalizes line endings. Bytes of a legacy code page become U+FFFD,
/// which [`parse`] accepts only in comments: the code page cannot be determined from the file.
pub(super) fn decode(bytes: &[u8]) -> String {
    // A mark inside the text comes from a file that was inserted, such as a join token.
    let text = api::text::decode_lossy(bytes);
    text.replace('\u{feff}', "").replace('\r', "\n")
}

/// Parses TOML. An error names the line but does not quote it, because it may hold a join token.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let table: toml::Table = toml::from_str(text).map_err(|error| describe(text, &error))?;
    if let Some(key) = undecodable_key(&table) {
        return Err(format!(
            "the value of `{key}` is not UTF-8 or UTF-16; save the file as UTF-8"
        ));
    }
    toml::from_str(text).map_err(|error| describe(text, &error))
}

fn undecodable_key(table: &toml::Table) -> Option<&str> {
    table.iter().find_map(|(key, value)| match value {
        toml::Value::Table(table) => undecodable_key(table),
        value if value.to_string().contains(REPLACEMENT_CHARACTER) => Some(key.as_str()),
        _ => None,
    })
}

fn describe(text: &str, error: &toml::de::Error) -> String {
    let message = error.message().trim().replace('\n', " ");
    let Some(span) = error.span() else {
        return message;
    };
    let before = text.bytes().take(span.start);
    let index = before.filter(|byte| *byte == b'\n').count();
    let line = text.lines().nth(index).unwrap_or_default();
    let hint = line
        .chars()
        .take_while(|c| *c != '#')
        .find_map(|c| match c {
            '“' | '”' | '„' | '‘' | '’' => {
                Some("; replace the typographic quotes with \"")
            }
            '\u{a0}' => Some("; replace the no-break space with a plain space"),
            '\0' | REPLACEMENT_CHARACTER => Some("; save the file as UTF-8"),
            _ => None,
        });
    format!("line {}: {message}{}", index + 1, hint.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::install::seed::Seed;

    const SEED: &str = "# Büro\n[install]\ndisk = \"vda\"\nhostname = \"LQX-01\"\n";

    fn windows_1252(text: &str) -> Vec<u8> {
        text.chars().map(|c| u8::try_from(c).unwrap()).collect()
    }

    #[test]
    fn every_encoding_gives_the_same_seed() {
        let expected = Seed::parse(SEED, "test").unwrap();
        let name = expected.install.hostname.as_ref().unwrap();
        assert_eq!((name.as_str(), &*name.hostname()), ("LQX-01", "lqx-01"));
        let mut files = vec![windows_1252(SEED)];
        for (mark, newline, end) in [("", "\r", ""), ("\u{feff}", "\r\n", "\x1a")] {
            let text = format!("{mark}{}{end}", SEED.replace('\n', newline));
            files.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
            files.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            files.push(text.into_bytes());
        }
        for file in files {
            assert_eq!(Seed::from_bytes(&file, "test").unwrap(), expected);
        }
    }

    #[test]
    fn errors_name_the_cause_and_never_the_token() {
        for (file, expected) in [
            (
                windows_1252(&SEED.replace("LQX", "Büro")),
                "`hostname` is not UTF-8",
            ),
            (
                SEED.replace("\"vda\"", "“vda”").into(),
                "typographic quotes",
            ),
            (
                format!("{SEED}[join]\ntoken = lqx_secret").into(),
                "line 6: ",
            ),
            (format!("{SEED}[join]\ntokn = 'lqx_secret'").into(), "tokn"),
        ] {
            let error = Seed::from_bytes(&file, "test").unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("lqx_secret"),
                "{error}"
            );
        }
    }

    proptest! {
        #[test]
        fn any_code_page_is_accepted_in_comments_only(
            text in prop::collection::vec(0x80..=0xff_u8, 1..40),
        ) {
            let file = [b"#", &text[..], b"\n", SEED.as_bytes()].concat();
            prop_assert_eq!(Seed::from_bytes(&file, "test").unwrap().install.disk, "vda");
            prop_assert!(Seed::from_bytes(&[SEED.as_bytes(), &text].concat(), "test").is_err());
        }
    }
}
