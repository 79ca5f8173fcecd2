//! Reads the text files, secrets and input lines that users supply.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use api::ApiError;
use api::text::{NotText, decode};
use api::users::Secret;

use crate::failure::Failure;

/// More than any valid file has, even in UTF-16.
const FILE_LEN_MAX: u64 = 1 << 20;

/// The unread lines of standard input, if that is UTF-16.
static UTF16_LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Reads a text file.
pub(crate) fn read_file(file: &Path) -> Result<String, Failure> {
    decode(&read_bytes(file)?).map_err(|error| unusable(file, error))
}

/// Reads a text file, or for `-` all of standard input.
pub(crate) fn read_file_or_stdin(file: &Path) -> Result<String, Failure> {
    if file != Path::new("-") {
        return read_file(file);
    }
    decode(&read_limited(file, io::stdin())?).map_err(|error| unusable(file, error))
}

/// Reads a password or key, without the blank lines around it. Spaces can be part of a password.
pub(crate) fn read_secret(file: &Path) -> Result<Secret, Failure> {
    let text = read_file(file)?;
    let lines: Vec<_> = text.lines().filter(|it| !it.trim().is_empty()).collect();
    match lines[..] {
        [] => Err(unusable(file, "the file is empty")),
        [secret] => Ok(Secret(secret.to_owned())),
        _ => Err(unusable(
            file,
            "the file must contain only the secret, on one line",
        )),
    }
}

/// Checks the file here, so that a private key never leaves this machine.
pub(crate) fn read_ssh_keys(file: &Path) -> Result<Vec<String>, Failure> {
    api::ssh_keys::read(&read_file(file)?).map_err(|error| {
        let (file, ApiError { message, hint, .. }) = (file.display(), error);
        Failure::Usage(format!(
            "`{file}` is not a file of OpenSSH public keys: {message}; {hint}"
        ))
    })
}

/// Reads certificates or a key as the API takes them: PEM text, or a binary file in Base64.
pub(crate) fn read_pem(file: &Path) -> Result<String, Failure> {
    let text = api::certificates::file_text(&read_bytes(file)?);
    match text.map_err(|error| unusable(file, error))? {
        text if text.trim().is_empty() => Err(unusable(file, "the file is empty")),
        text => Ok(text),
    }
}

/// A file whose content fails one of the API's checks.
pub(crate) fn refused(file: &Path, error: &ApiError) -> Failure {
    unusable(file, format!("{}; {}", error.message, error.hint))
}

pub(crate) fn unusable(file: &Path, reason: impl std::fmt::Display) -> Failure {
    Failure::Usage(format!("`{}`: {reason}", file.display()))
}

fn read_bytes(file: &Path) -> Result<Vec<u8>, Failure> {
    read_limited(file, File::open(file).map_err(Failure::reading(file))?)
}

fn read_limited(file: &Path, input: impl Read) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    (input.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)).map_err(Failure::reading(file))?;
    match bytes.len() as u64 > FILE_LEN_MAX {
        true => Err(unusable(file, "the file is larger than 1 MiB")),
        false => Ok(bytes),
    }
}

/// Reads a line of standard input without its line ending.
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
    let not_text = |error: NotText| io::Error::new(io::ErrorKind::InvalidData, error);
    let text = decode(&bytes).map_err(not_text)?;
    pending.extend(text.lines().map(str::to_owned));
    Ok(pending.pop_front().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_the_only_line_of_its_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, expected) in [
            ("\u{feff}\r\n a b \r\n  \r\n", Some(" a b ")),
            ("\n", None),
            ("a\nb", None),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(
                read_secret(file.path()).ok().map(|it| it.0).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn lines_are_read_from_utf8_and_utf16() {
        // U+010A contains the byte of a line feed.
        let text = "\u{feff}old\u{10a}\r\nnew\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        for bytes in [
            text.as_bytes().to_vec(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let (mut input, mut pending) = (&bytes[..], VecDeque::new());
            let lines = [(); 3].map(|()| next_line(&mut input, &mut pending).unwrap());
            assert_eq!(lines, ["old\u{10a}", "new", ""]);
        }
        let error = next_line(&mut &b"gr\xfcn\n"[..], &mut VecDeque::new()).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"));
    }
}
