//! Reads SSH public keys from the files and the pasted text that users supply.
//!
//! Each key has passed [`parse_ssh_keys`], which is the state machine's fixed check. Errors never
//! quote the text, which may be a private key.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::cloud_init::parse_ssh_keys;
use crate::spelling::trim;
use crate::{ApiError, ErrorCode};

const RFC_4716_BEGIN: &str = "---- BEGIN SSH2 PUBLIC KEY ----";
const RFC_4716_END: &str = "---- END SSH2 PUBLIC KEY ----";
/// The options in the `AUTHORIZED_KEYS FILE FORMAT` section of sshd(8), without a leading `no-`.
/// The server ignores a key that has any other option.
const OPTIONS: [&str; 17] = [
    "agent-forwarding",
    "cert-authority",
    "command",
    "environment",
    "expiry-time",
    "from",
    "permitlisten",
    "permitopen",
    "port-forwarding",
    "principals",
    "pty",
    "restrict",
    "touch-required",
    "tunnel",
    "user-rc",
    "verify-required",
    "x11-forwarding",
];

/// Returns one `authorized_keys` line for each key. Reads `.pub` and `authorized_keys` files, also
/// if they were concatenated without a line break, PuTTY's public keys, and YAML or JSON lists.
///
/// # Errors
/// The text has no key, or something other than keys and comments.
pub fn read(text: &str) -> Result<Vec<String>, ApiError> {
    if text.contains("PRIVATE KEY-") || text.contains("PuTTY-User-Key-File") {
        return parse_ssh_keys(text);
    }
    let text = text.replace('\u{feff}', "").replace('\u{a0}', " ");
    let mut lines = (1..).zip(text.lines().map(trim));
    let mut keys = Vec::new();
    while let Some((number, line)) = lines.next() {
        let found = match line {
            "" | "[" | "]" | "ssh_authorized_keys:" => continue,
            comment if comment.starts_with('#') => continue,
            RFC_4716_BEGIN => {
                let block = lines.by_ref().map(|(_, line)| line);
                let key = from_rfc_4716(block.take_while(|line| *line != RFC_4716_END));
                key.ok_or(Problem::Incomplete).and_then(|key| keys_in(&key))
            }
            line => keys_in(without_list_syntax(line)),
        };
        keys.extend(found.map_err(|problem| problem.error(number))?);
    }
    if keys.is_empty() {
        return parse_ssh_keys("");
    }
    Ok(keys)
}

enum Problem {
    Incomplete,
    UnknownOption,
    TwoKeys,
}

impl Problem {
    fn error(self, line: usize) -> ApiError {
        let (problem, hint) = match self {
            Self::Incomplete => (
                "is not a complete OpenSSH public key",
                "use one line per key, such as `ssh-ed25519 AAAA... comment`",
            ),
            Self::UnknownOption => (
                "starts with text that is not an OpenSSH key option",
                "remove the text before the key's type, such as `ssh-ed25519`",
            ),
            Self::TwoKeys => ("has two keys", "put each key on a line of its own"),
        };
        let message = format!("line {line} of the SSH key {problem}");
        ApiError::new(ErrorCode::Invalid, message, hint)
    }
}

fn without_list_syntax(line: &str) -> &str {
    let line = line.strip_prefix("- ").map_or(line, trim);
    let unquoted = |(open, close): (char, char)| {
        (line.strip_prefix(open)?.trim_end_matches(',')).strip_suffix(close)
    };
    let mut quotes = [('"', '"'), ('\'', '\''), ('“', '”')].into_iter();
    quotes.find_map(unquoted).unwrap_or(line)
}

fn keys_in(line: &str) -> Result<Vec<String>, Problem> {
    let (options, mut rest) = match key_start(line).ok_or(Problem::Incomplete)? {
        0 => ("", line),
        _ => split_options(line).ok_or(Problem::UnknownOption)?,
    };
    let checked = |key| parse_ssh_keys(key).map_err(|_| Problem::Incomplete);
    let mut keys = Vec::new();
    // A key's type is ASCII, so its first byte is a character.
    while let Some(next) = rest.get(1..).and_then(key_start) {
        let (key, following) = rest.split_at(next + 1);
        // Blank space before the next key can follow options, which a split would drop.
        if key.ends_with(char::is_whitespace) {
            return Err(Problem::TwoKeys);
        }
        keys.extend(checked(key)?);
        rest = following;
    }
    keys.extend(checked(rest)?);
    keys[0].insert_str(0, options);
    Ok(keys)
}

/// Splits a line after its options and the blank space that follows them.
fn split_options(line: &str) -> Option<(&str, &str)> {
    let (mut names, mut is_quoted, mut previous) = (String::new(), false, ' ');
    for (at, c) in line.char_indices() {
        match c {
            char::REPLACEMENT_CHARACTER => return None,
            _ if c.is_control() && c != '\t' => return None,
            '"' if previous != '\\' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            ' ' | '\t' => {
                let key = line[at..].trim_start();
                let mut names = names.split(',').map(|it| it.trim_end_matches('='));
                let is_known = names.all(|it| OPTIONS.contains(&it.trim_start_matches("no-")));
                let is_valid = is_known && key_start(key) == Some(0);
                return is_valid.then(|| line.split_at(line.len() - key.len()));
            }
            _ => names.push(c.to_ascii_lowercase()),
        }
        previous = c;
    }
    None
}

/// The position of the first key type that is followed by key data of that type.
fn key_start(text: &str) -> Option<usize> {
    // Key data starts with a length whose first three bytes are zero.
    text.match_indices("AAAA").find_map(|(at, _)| {
        let (before, data) = text.split_at(at);
        let kind = key_type(data).filter(|_| before.ends_with([' ', '\t']))?;
        before.trim_end().strip_suffix(kind.as_str()).map(str::len)
    })
}

/// The type that Base64 key data starts with (RFC 4253 §6.6).
fn key_type(data: &str) -> Option<String> {
    // Enough for the longest type, and less than the shortest key.
    let start = STANDARD.decode(data.get(..64)?).ok()?;
    let (length, rest) = start.split_first_chunk::<4>()?;
    let kind = rest.get(..u32::from_be_bytes(*length) as usize)?;
    let is_name = !kind.is_empty() && kind.iter().all(u8::is_ascii_graphic);
    String::from_utf8(kind.to_vec()).ok().filter(|_| is_name)
}

/// Converts the lines between the markers (RFC 4716 §3).
fn from_rfc_4716<'a>(lines: impl Iterator<Item = &'a str>) -> Option<String> {
    let text = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "");
    let (mut data, mut comment) = (String::new(), "");
    for line in text.lines() {
        match line.split_once(':') {
            Some((tag, value)) if tag.eq_ignore_ascii_case("comment") => comment = value.trim(),
            Some(_) => {}
            None => data += line,
        }
    }
    let kind = key_type(&data)?;
    Some(format!("{kind} {data} {}", comment.trim_matches('"')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DATA: &str = "AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";

    /// `§` stands for a key without a comment.
    fn with_keys(text: &str) -> String {
        text.replace('§', &format!("ssh-ed25519 {DATA}"))
    }

    #[test]
    fn keys_are_read_from_joined_files_lists_and_putty_files() {
        let (first, second) = DATA.split_at(40);
        let putty = format!(
            "{RFC_4716_BEGIN}\r\nComment: \"a\\\r\nb\"\r\n{first}\r\n{second}\r\n{RFC_4716_END}\r\n§"
        );
        let restricted = "no-PTY,from=\"10.0.0.1\",command=\"echo \\\"a, b\\\" §\" § c";
        for (text, expected) in [
            ("§ a@b§ c@d\n", "§ a@b|§ c@d"),
            ("§§\n\u{feff}§ c", "§|§|§ c"),
            ("ssh_authorized_keys:\n  - § a\n  - '§ b'", "§ a|§ b"),
            ("[\n\"§ a\",\n\"§\"\n]", "§ a|§"),
            ("# team\n§\u{a0}Ann's key", "§ Ann's key"),
            (putty.as_str(), "§ ab|§"),
            (restricted, restricted),
        ] {
            assert_eq!(
                read(&with_keys(text)).unwrap().join("|"),
                with_keys(expected)
            );
        }
    }

    #[test]
    fn a_line_that_the_server_would_ignore_or_misread_is_refused() {
        for (text, reason) in [
            ("§ a restrict § b", "line 1 of the SSH key has two keys"),
            (
                "§\nhost.example.org §",
                "line 2 of the SSH key starts with text",
            ),
            ("key: §", "not an OpenSSH key option"),
            ("restrict no-pty §", "not an OpenSSH key option"),
            ("from=10.0.0.1 §", "not an OpenSSH key option"),
            ("§A", "not a complete"),
            (RFC_4716_BEGIN, "not a complete"),
            ("-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA", "private key"),
            ("# nothing\n", "empty"),
        ] {
            let message = read(&with_keys(text)).unwrap_err().message;
            assert!(
                message.contains(reason) && !message.contains("AAAA"),
                "{message}"
            );
        }
    }

    proptest! {
        #[test]
        fn the_state_machine_accepts_every_result(text in "(§|§|restrict|[ \n\"',=ü\\\\A-]){0,8}") {
            for key in read(&with_keys(&text)).unwrap_or_default() {
                prop_assert_eq!(parse_ssh_keys(&key).unwrap(), [key]);
            }
        }
    }
}
