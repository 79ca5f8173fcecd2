//! Decodes the text files that users supply, in the encodings that editors and shells write.
//!
//! `lqx` and the hosts read every such file through this module. The dashboard has the same rules.

use encoding_rs::UTF_8;

const MARK: char = '\u{feff}';

/// The bytes are in a legacy code page, which a file does not name, or are not text at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8, without compression"
)]
pub struct NotText;

/// Decodes UTF-8, or the encoding that a byte order mark names. The result has no leading mark,
/// and its lines end in `\n`.
///
/// # Errors
/// The bytes are not valid in that encoding, or contain NUL.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    match is_malformed || text.contains('\0') {
        true => Err(NotText),
        false => Ok(normalize(&text)),
    }
}

fn normalize(text: &str) -> String {
    // Windows' `copy` appends Ctrl-Z when it concatenates files.
    let text = text.trim_start_matches(MARK).trim_end_matches('\x1a');
    match text.contains('\n') {
        // A second conversion to Windows line endings doubles the carriage returns.
        true => text.replace("\r\r\n", "\n").replace("\r\n", "\n"),
        false => text.replace('\r', "\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_text() {
        for mark in ["\u{feff}", "\u{feff}\u{feff}"] {
            for (newline, end) in [("\n", ""), ("\r", ""), ("\r\r\n", ""), ("\r\n", "\x1a")] {
                let text = format!("{mark}#ü{newline}𝄞{newline}{end}");
                let utf16 =
                    |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
                for bytes in [
                    utf16(u16::to_le_bytes),
                    utf16(u16::to_be_bytes),
                    text.clone().into_bytes(),
                ] {
                    assert_eq!(decode(&bytes).unwrap(), "#ü\n𝄞\n");
                }
            }
        }
        assert_eq!(decode(b"printf 'a\rb'\n").unwrap(), "printf 'a\rb'\n");
    }

    #[test]
    fn code_pages_and_binary_data_are_refused() {
        let utf32 = b"\xff\xfe\0\0#\0\0\0";
        for bytes in [
            &b"#\xfc"[..],
            b"\x1f\x8b\x08",
            b"\xff\xfe#",
            b"\xff\xfe\0\xd8",
            b"#\0",
            utf32,
        ] {
            assert_eq!(decode(bytes), Err(NotText));
        }
    }
}
