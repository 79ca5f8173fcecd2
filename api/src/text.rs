//! Decodes the text files that users supply, in the encodings that editors and shells write.
//!
//! `lqx` and the hosts read every such file through this module. The dashboard has the same rules.

const MARK: char = '\u{feff}';

/// The bytes are in a legacy code page, which a file does not name, or are not text at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the data is not UTF-8 or UTF-16 text; save it as UTF-8, without compression")]
pub struct NotText;

/// Decodes UTF-8 or UTF-16. The result has no leading byte order mark, and its lines end in `\n`.
///
/// # Errors
/// The bytes are not valid in either encoding.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = match utf16_units(bytes) {
        Some(units) => String::from_utf16(&units).ok(),
        None => String::from_utf8(bytes.to_vec()).ok(),
    };
    let text = text.filter(|text| !text.contains('\0')).ok_or(NotText)?;
    Ok(normalize(&text))
}

/// Like [`decode`], but invalid bytes become U+FFFD. For formats in which only comments can have
/// other characters than ASCII, or whose parser refuses U+FFFD elsewhere.
pub fn decode_lossy(bytes: &[u8]) -> String {
    match utf16_units(bytes) {
        Some(units) => normalize(&String::from_utf16_lossy(&units)),
        None => normalize(&String::from_utf8_lossy(bytes)),
    }
}

/// Whether text that starts with these bytes is UTF-16. Without a byte order mark, the first
/// character must be ASCII or Latin-1.
pub fn is_utf16(bytes: &[u8]) -> bool {
    utf16_unit(bytes).is_some()
}

fn utf16_unit(bytes: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, _, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn utf16_units(bytes: &[u8]) -> Option<Vec<u16>> {
    const UNPAIRED_SURROGATE: u16 = 0xd800;
    let unit = utf16_unit(bytes)?;
    let pairs = bytes.chunks(2).map(<[u8; 2]>::try_from);
    Some(
        pairs
            .map(|pair| pair.map_or(UNPAIRED_SURROGATE, unit))
            .collect(),
    )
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
        for mark in ["", "\u{feff}", "\u{feff}\u{feff}"] {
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
                    assert_eq!(decode_lossy(&bytes), "#ü\n𝄞\n");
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
            utf32,
        ] {
            assert_eq!(decode(bytes), Err(NotText));
        }
        assert_eq!(decode_lossy(b"#\xfc"), "#\u{fffd}");
    }
}
