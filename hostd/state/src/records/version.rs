//! Which of two versions is newer: as the boot loader sees it, which starts the newest (UAPI.10, "Version Format Specification").

use std::cmp::Ordering;

/// Compares two versions.
pub fn compare(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
    loop {
        (a, b) = (skip(a), skip(b));
        // What begins like this is older than what ends here.
        if let Some(order) = marked(&mut a, &mut b, b'~') {
            return order;
        }
        if a.is_empty() || b.is_empty() {
            return a.len().cmp(&b.len());
        }
        for mark in [b'-', b'^', b'.'] {
            if let Some(order) = marked(&mut a, &mut b, mark) {
                return order;
            }
        }
        let digits = |text: &[u8]| text.first().is_some_and(u8::is_ascii_digit);
        let order = match digits(a) || digits(b) {
            true => {
                let (one, other) = (
                    split(&mut a, u8::is_ascii_digit),
                    split(&mut b, u8::is_ascii_digit),
                );
                let missing = one.is_empty().cmp(&other.is_empty()).reverse();
                let (one, other) = (number(one), number(other));
                missing
                    .then(one.len().cmp(&other.len()))
                    .then(one.cmp(other))
            }
            false => {
                let letters = u8::is_ascii_alphabetic;
                split(&mut a, letters).cmp(split(&mut b, letters))
            }
        };
        if order.is_ne() {
            return order;
        }
    }
}

/// Other characters say nothing.
fn skip(text: &[u8]) -> &[u8] {
    let says = |byte: &u8| byte.is_ascii_alphanumeric() || b"~-^.".contains(byte);
    let from = text.iter().position(says).unwrap_or(text.len());
    text.get(from..).unwrap_or_default()
}

/// If only one of them has this mark it is the older one. If both have it, it is taken off.
fn marked(a: &mut &[u8], b: &mut &[u8], mark: u8) -> Option<Ordering> {
    let (one, other) = (a.strip_prefix(&[mark]), b.strip_prefix(&[mark]));
    match (one, other) {
        (None, None) => None,
        (Some(one), Some(other)) => {
            (*a, *b) = (one, other);
            None
        }
        (Some(_), None) => Some(Ordering::Less),
        (None, Some(_)) => Some(Ordering::Greater),
    }
}

/// Takes off what is of one kind at the beginning.
fn split<'a>(text: &mut &'a [u8], kind: impl Fn(&u8) -> bool) -> &'a [u8] {
    let end = text.iter().position(|byte| !kind(byte));
    let (taken, rest) = text.split_at(end.unwrap_or(text.len()));
    *text = rest;
    taken
}

fn number(digits: &[u8]) -> &[u8] {
    let from = digits.iter().position(|digit| *digit != b'0');
    digits
        .get(from.unwrap_or(digits.len())..)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn versions_are_in_the_order_of_the_specification() {
        // Each is older than the next.
        let ordered = [
            "ab",
            "abb",
            "abc",
            "0001",
            "002",
            "12",
            "122",
            "122.9",
            "123~rc1",
            "123",
            "123-a",
            "123-a.1",
            "123-3",
            "123-3.1",
            "123^patched",
            "123.1",
            "123a",
            "124-1",
        ];
        for pair in ordered.windows(2) {
            assert_eq!(compare(pair[0], pair[1]), Ordering::Less, "{pair:?}");
            assert_eq!(compare(pair[1], pair[0]), Ordering::Greater, "{pair:?}");
        }
        for (a, b) in [
            ("11", "11"),
            ("1_", "1"),
            ("_1", "1"),
            ("00123", "123"),
            ("", ""),
        ] {
            assert_eq!(compare(a, b), Ordering::Equal, "{a} {b}");
        }
        assert_eq!(compare("0.1.0", "0.10.0"), Ordering::Less);
        assert_eq!(compare("~1", ""), Ordering::Less);
        assert_eq!(compare("A", "a"), Ordering::Less);
    }

    proptest::proptest! {
        #[test]
        fn it_ends_and_is_the_same_both_ways(a in "[0-9a-c~.^_-]{0,12}", b in "[0-9a-c~.^_-]{0,12}") {
            assert_eq!(compare(&a, &b), compare(&b, &a).reverse());
            assert_eq!(compare(&a, &a), Ordering::Equal);
        }
    }
}
