//! Reads a seed in the encodings that editors and shells write.

use serde::de::DeserializeOwned;

/// Decodes the file and normalizes its line endings.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = api::text::decode(bytes).map_err(|error| error.to_string())?;
    // A mark inside the text comes from a file that was inserted, such as a join token.
    Ok(text.replace('\u{feff}', "").replace('\r', "\n"))
}

/// Parses TOML. An error names the line but does not quote it, because it may hold a join token.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| describe(text, &error))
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
            _ => None,
        });
    format!("line {}: {message}{}", index + 1, hint.unwrap_or_default())
}

#[cfg(test)]
mod tests {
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
        let mut files = vec![SEED.as_bytes().to_vec()];
        for (mark, newline, end) in [("\u{feff}", "\r", ""), ("\u{feff}", "\r\n", "\x1a")] {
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
            (windows_1252(SEED), "save it as UTF-8"),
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
}
