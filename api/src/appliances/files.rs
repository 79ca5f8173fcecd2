//! Text and file names in exported VMs. Clients use these to find the files beside a descriptor,
//! and hosts to find the same files in an archive.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};
use percent_encoding::percent_decode_str;
use unicode_normalization::UnicodeNormalization;

/// Largest OVF descriptor, VMDK descriptor or manifest, in bytes.
pub const DESCRIPTOR_BYTES_MAX: u64 = 4 << 20;

/// Why a descriptor or manifest cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It declares this encoding.
    #[error("the text encoding `{0}` is not supported; convert the file to UTF-8")]
    UnknownEncoding(String),
    /// Its bytes do not match this encoding.
    #[error("the text is not valid {0}; convert the file to UTF-8, or declare its encoding")]
    Malformed(&'static str),
}

/// Decodes the encoding that a byte order mark names, or else the declared one, or else UTF-8.
/// Removes the mark and NUL padding.
///
/// # Errors
/// The encoding is unknown, or the bytes do not match it.
pub fn decode_text(bytes: &[u8]) -> Result<String, DecodeError> {
    let (text, encoding, is_malformed) = declared_encoding(bytes)?.decode(bytes);
    match is_malformed {
        true => Err(DecodeError::Malformed(encoding.name())),
        false => Ok(unpadded(&text)),
    }
}

/// Like [`decode_text`], for an image that is already stored. Releases up to 0.6.0 accepted
/// undeclared Windows-1252.
pub fn decode_stored(bytes: &[u8]) -> String {
    decode_text(bytes).unwrap_or_else(|_| unpadded(&decode_name(bytes)))
}

fn unpadded(text: &str) -> String {
    let is_padding = |c: char| matches!(c, '\u{feff}' | '\0' | '\x1a') || c.is_whitespace();
    text.trim_matches(is_padding).to_owned()
}

/// The encoding in the `.encoding` of a `.vmx` file, or in `encoding="…"` near the start of an XML
/// document or VMDK descriptor.
fn declared_encoding(bytes: &[u8]) -> Result<&'static Encoding, DecodeError> {
    const KEY: &str = "encoding";
    let text = match bytes {
        // XML 1.0, appendix F.
        [b'<', 0, ..] => return Ok(UTF_16LE),
        [0, b'<', ..] => return Ok(UTF_16BE),
        _ => String::from_utf8_lossy(bytes),
    };
    let name = text.match_indices(KEY).find_map(|(at, _)| {
        let is_declaration = at < 128 || text[..at].ends_with("\n.");
        let value = text[at + KEY.len()..].trim_start().strip_prefix('=')?;
        let quoted = value.trim_start().strip_prefix(['"', '\''])?;
        quoted.split(['"', '\'']).next().filter(|_| is_declaration)
    });
    // VMware uses ICU's names, such as `windows-949-2000`.
    let label = match name.unwrap_or(UTF_8.name()).trim_end_matches("-2000") {
        "windows-932" => "shift_jis",
        "windows-936" => "gbk",
        "windows-950" => "big5",
        label => label,
    };
    // A declaration of UTF-16 that is readable as ASCII means UTF-8, as in HTML.
    let encoding = Encoding::for_label_no_replacement(label.as_bytes());
    (encoding.map(Encoding::output_encoding))
        .ok_or_else(|| DecodeError::UnknownEncoding(label.chars().take(32).collect()))
}

/// Decodes a file name as UTF-8, or else as Windows-1252. Archives declare no encoding, and stored
/// images depend on this one.
pub fn decode_name(bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => WINDOWS_1252.decode_without_bom_handling(bytes).0.into(),
    }
}

/// A path in the form by which paths are compared: NFC, with `/` as the separator and without
/// empty or `.` components. `..` is kept as an ordinary name.
pub fn normalize_path(path: &str) -> String {
    let names = path.split(['/', '\\']);
    let names: Vec<_> = names.filter(|name| !matches!(*name, "" | ".")).collect();
    names.join("/").nfc().collect()
}

/// The normalized paths that a reference can mean. An OVF `href` is a URL (DSP0243 §7.1), but many
/// tools write the file name without percent-encoding.
pub fn referenced_paths(reference: &str) -> [String; 2] {
    let decoded = Vec::from_iter(percent_decode_str(reference));
    [reference, &decode_name(&decoded)].map(normalize_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_decoded_from_the_encodings_that_editors_write() {
        let text = "<a>Büro €</a>";
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(unit).collect()
        };
        let marked = format!("\u{feff}{text}\r\n");
        for bytes in [
            marked.clone().into_bytes(),
            format!("\n{text}\0\0").into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            utf16(text, u16::to_le_bytes),
        ] {
            assert_eq!(decode_text(&bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn an_undeclared_code_page_is_read_only_from_a_stored_image() {
        let bytes = b"<a>B\xfcro \x80</a>";
        assert_eq!(decode_text(bytes), Err(DecodeError::Malformed("UTF-8")));
        assert_eq!(decode_stored(bytes), "<a>Büro €</a>");
    }

    #[test]
    fn text_is_decoded_from_the_encoding_that_it_declares() {
        let decode = |name: &str, value: &[u8]| {
            let declaration = format!("\"\n.encoding = \"{name}\"");
            decode_text(&[b"a = \"", value, declaration.as_bytes()].concat())
        };
        for (name, bytes, text) in [
            ("GBK", &b"\xb7\xfe\xce\xf1"[..], "服务"),
            // The second byte of this character is VMware's escape character in ASCII.
            ("Shift_JIS", b"\x83\x7c", "ポ"),
            ("windows-1251", b"\xe4\xe8\xf1\xea", "диск"),
            ("windows-949-2000", b"\xb0\xa1", "가"),
            ("windows-1252", b"B\xfcro", "Büro"),
            ("UTF-16", b"B\xc3\xbcro", "Büro"),
        ] {
            let decoded = decode(name, bytes).unwrap();
            assert_eq!(decoded.split('"').nth(1), Some(text), "{name}");
        }
        assert_eq!(
            decode("IBM037", b"\xff"),
            Err(DecodeError::UnknownEncoding("IBM037".into()))
        );
    }

    #[test]
    fn a_reference_is_tried_literally_and_as_a_url() {
        assert_eq!(
            referenced_paths(".\\disks\\Bu%CC%88ro%20100%.vmdk"),
            ["disks/Bu%CC%88ro%20100%.vmdk", "disks/Büro 100%.vmdk"]
        );
    }
}
