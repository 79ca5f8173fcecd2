//! The canonical form of values as people type them, or copy them from other programs.
//!
//! Hosts apply these functions to a request before it becomes a command. The state machine must not
//! call them: what it accepts is fixed, so that an old log replays to the same state.

use std::net::{IpAddr, Ipv4Addr};

use uuid::Uuid;

/// Removes surrounding blank space, and the invisible characters that come with copied text.
pub fn trim(text: &str) -> &str {
    let is_invisible =
        |c| matches!(c, '\u{feff}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}');
    text.trim_matches(|c: char| c.is_whitespace() || is_invisible(c))
}

/// Word processors replace hyphens.
fn is_dash(c: char) -> bool {
    matches!(c, '-' | '\u{2010}'..='\u{2015}' | '\u{2212}')
}

/// The items of a list that is separated by commas, semicolons or blank space.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    let items = text.split(|c: char| c.is_whitespace() || c == ',' || c == ';');
    items.map(trim).filter(|item| !item.is_empty())
}

/// A MAC address in lower case with colons. Also reads `00-15-5D-00-00-07`, `0015.5d00.0007`,
/// `00155d-000007`, `00155D000007` and `0:15:5d:0:0:7`.
pub fn mac(text: &str) -> Option<String> {
    let is_separator = |c| is_dash(c) || matches!(c, ':' | '.' | ' ');
    let groups: Vec<&str> = trim(text).split(is_separator).collect();
    let width = [1, 2, 3, 6]
        .contains(&groups.len())
        .then(|| 12 / groups.len())?;
    // BSD and macOS omit leading zeros. With other separators, a short group is a typing error.
    let width_min = if width == 2 && text.contains(':') {
        1
    } else {
        width
    };
    let mut address = 0_u64;
    for group in groups {
        let is_hex = group.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex || !(width_min..=width).contains(&group.len()) {
            return None;
        }
        address = (address << (4 * width)) | u64::from_str_radix(group, 16).ok()?;
    }
    let bytes = address.to_be_bytes().map(|byte| format!("{byte:02x}"));
    Some(bytes[2..].join(":"))
}

/// Also reads braces, `urn:uuid:`, and VMware's `uuid.bios` and serial number, such as
/// `VMware-56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d 0e`.
pub fn uuid(text: &str) -> Option<Uuid> {
    let text = trim(text)
        .trim_matches(['"', '{', '}'])
        .to_ascii_lowercase();
    let text = text
        .trim_start_matches("urn:uuid:")
        .trim_start_matches("vmware-");
    Uuid::try_parse(&text.replace(|c| c == ' ' || is_dash(c), "")).ok()
}

/// An IP address. Also reads `[2001:db8::1]` and `fe80::1%eth0`. Leading zeros in an IPv4 address
/// are refused, because some programs read them as octal.
pub fn ip(text: &str) -> Option<IpAddr> {
    let text = trim(text).trim_start_matches('[').trim_end_matches(']');
    match text.split_once('%') {
        Some((address, _zone)) => address.parse().ok().map(IpAddr::V6),
        None => text.parse().ok(),
    }
}

/// An address with its prefix length. Also reads a netmask, after a slash or a space.
pub fn prefix(text: &str) -> Option<String> {
    let text = trim(text);
    let (address, length) =
        (text.split_once('/')).or_else(|| text.split_once(char::is_whitespace))?;
    let (address, length) = (ip(address)?, trim(length));
    let length = match length.parse::<Ipv4Addr>().map(Ipv4Addr::to_bits) {
        Ok(mask) if address.is_ipv4() && mask.leading_ones() == mask.count_ones() => {
            // Cisco's wildcard mask 0.0.0.0 means one host, and the netmask means all hosts.
            Some(mask.count_ones()).filter(|ones| *ones > 0 || address.is_unspecified())?
        }
        _ => length.parse().ok()?,
    };
    let length_max = if address.is_ipv4() { 32 } else { 128 };
    (length <= length_max).then(|| format!("{address}/{length}"))
}

/// The ports and ranges in a list such as `80, 443, 8000:8080`, each as `80` or `8000-8080`.
pub fn ports(text: &str) -> Option<Vec<String>> {
    let ends = text.split(|c| c == ':' || is_dash(c)).map(trim);
    let text = ends.collect::<Vec<_>>().join("-");
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        match (first.parse::<u16>().ok()?, last.parse::<u16>().ok()?) {
            (first, last) if first == 0 || first > last => None,
            (first, last) if first == last => Some(first.to_string()),
            (first, last) => Some(format!("{first}-{last}")),
        }
    };
    let ranges: Vec<_> = list(&text).map(range).collect::<Option<_>>()?;
    (!ranges.is_empty()).then_some(ranges)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// `same` and `refused` are separated by `|`.
    #[track_caller]
    fn check(read: fn(&str) -> Option<String>, canonical: &str, same: &str, refused: &str) {
        for text in same.split('|').chain([canonical]) {
            assert_eq!(read(text).as_deref(), Some(canonical), "{text}");
        }
        for text in refused.split('|').chain([""]) {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn values_are_read_in_the_spellings_of_other_programs() {
        check(
            mac,
            "00:15:5d:00:00:07",
            "00-15-5D-00-00-07|0015.5d00.0007|00155d-000007| 00155D000007\u{200e}|0:15:5d:0:0:7",
            "00:15:5d:00:00|00-15-5d-00-00-7|155d000007|00:15:5d:00:00:+7|10.0.0.1|00:15:5d::00:07",
        );
        check(
            |text| uuid(text).map(String::from),
            "564d0102-0304-0506-0708-090a0b0c0d0e",
            "56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d 0e|{564D0102-0304-0506-0708-090A0B0C0D0E}|\
             VMware-56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d 0e",
            "56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d",
        );
        check(
            prefix,
            "10.0.0.5/24",
            "10.0.0.5/255.255.255.0|10.0.0.5 255.255.255.0| 10.0.0.5 / 24 ",
            "10.0.0.5|10.0.0.5/255.0.255.0|10.0.0.5 0.0.0.255|10.0.0.5 0.0.0.0|10.0.0.5/33|\
             010.0.0.5/24|10.0.0.5 10.0.0.1|::1/255.0.0.0",
        );
        check(
            |text| Some(ip(text)?.to_string()),
            "fe80::1",
            "[FE80::1]|fe80::1%eth0",
            "10.0.0.1%1",
        );
        check(
            |text| Some(ports(text)?.join(",")),
            "80,8000-8080",
            "80 8000:8080|80; 8000 – 8080,|80-80, 8000 - 8080",
            "0|80,65536|90-80|80-|1-2-3|http|,",
        );
    }

    proptest! {
        #[test]
        fn a_canonical_form_is_its_own_canonical_form(text in "[0-9a-f:./ ü-]{0,24}") {
            for read in [mac, prefix] {
                prop_assert_eq!(read(&text).and_then(|it| read(&it)), read(&text));
            }
            prop_assert_eq!(ports(&text).and_then(|it| ports(&it.join(","))), ports(&text));
        }
    }
}
