//! Reads text in the encodings that editors and shells write. Windows PowerShell and Notepad write
//! UTF-16, or UTF-8 with a byte order mark.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::failure::Failure;

/// The unread lines of standard input, if that is UTF-16.
static UTF16_LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Reads a text file without its byte order mark.
pub(crate) fn read_file(file: &Path) -> Result<String, Failure> {
    let text = std::fs::read(file).and_then(|bytes| decode(&bytes).ok_or_else(not_text));
    let text = text.map_err(Failure::reading(file))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Reads a line of standard input without its line ending.
///
/// A UTF-8 byte order mark is left for the host to remove. Hosts before 0.3.0 made it part of a
/// password, and accept that password only with the mark.
pub(crate) fn read_line() -> io::Result<String> {
    let mut pending = UTF16_LINES.lock().unwrap_or_else(PoisonError::into_inner);
    next_line(&mut io::stdin().lock(), &mut pending)
}

fn next_line(input: &mut impl BufRead, pending: &mut VecDeque<String>) -> io::Result<String> {
    if let Some(line) = pending.pop_front() {
        return Ok(line);
    }
    let mut bytes = Vec::new();
    input.read_until(b'\n', &mut bytes)?;
    // In UTF-16, the byte of a line feed can also be half of another character.
    if matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        Read::read_to_end(input, &mut bytes)?;
    }
    let text = decode(&bytes).ok_or_else(not_text)?;
    pending.extend(text.lines().map(|it| it.trim_end_matches('\r').to_owned()));
    Ok(pending.pop_front().unwrap_or_default())
}

fn not_text() -> io::Error {
    let message = "the data is not UTF-8 or UTF-16 text; save it as UTF-8";
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub(crate) fn decode(bytes: &[u8]) -> Option<String> {
    let (unit, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => return String::from_utf8(bytes.to_vec()).ok(),
    };
    let (pairs, []) = rest.as_chunks::<2>() else {
        return None;
    };
    let units = pairs.iter().map(|pair| unit(*pair));
    char::decode_utf16(units).collect::<Result<_, _>>().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded_and_nothing_else() {
        for bytes in [
            &b"#\xc3\xbc"[..],
            b"\xff\xfe#\0\xfc\0",
            b"\xfe\xff\0#\0\xfc",
        ] {
            assert_eq!(decode(bytes).unwrap(), "#ü");
        }
        for bytes in [
            &b"#\xfc"[..],
            b"\x1f\x8b\x08",
            b"\xff\xfe#",
            b"\xff\xfe\0\xd8",
        ] {
            assert_eq!(decode(bytes), None);
        }
    }

    #[test]
    fn lines_are_read_from_utf8_and_utf16() {
        // U+010A contains the byte of a line feed.
        let text = "\u{feff}old\u{10a}\r\nnew\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        for (bytes, first) in [
            (text.as_bytes().to_vec(), "\u{feff}old\u{10a}"),
            (utf16(u16::to_le_bytes), "old\u{10a}"),
            (utf16(u16::to_be_bytes), "old\u{10a}"),
        ] {
            let (mut input, mut pending) = (&bytes[..], VecDeque::new());
            let lines = [(); 3].map(|()| next_line(&mut input, &mut pending).unwrap());
            assert_eq!(lines, [first, "new", ""]);
        }
        let error = next_line(&mut &b"gr\xfcn\n"[..], &mut VecDeque::new()).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"));
    }
}
