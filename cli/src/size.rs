//! Parsing and printing sizes. All units are binary: `1G`, `1GB` and `1 GiB` are the same.

use api::units::Mib;

/// Parses `256M`, `1.5G` or `1 GiB`. A plain number is MiB; fractions of a MiB are rounded up.
pub(crate) fn parse(text: &str) -> Result<Mib, String> {
    let bytes = scaled(text, 20)?;
    if (1..1 << 20).contains(&bytes) {
        return Err(format!("`{text}` is less than the minimum of 1 MiB"));
    }
    Ok(Mib(bytes.div_ceil(1 << 20)))
}

/// Parses a bandwidth limit into MiB per second.
pub(crate) fn rate(text: &str) -> Result<u32, String> {
    u32::try_from(parse(text)?.0).map_err(|_| format!("`{text}` is too large"))
}

/// Parses a number of bytes or operations, such as `500`, `2K` or `1.5M`.
pub(crate) fn amount(text: &str) -> Result<u64, String> {
    scaled(text, 0)
}

/// The number times its unit, rounded up. Without a unit the factor is `1 << plain_shift`.
fn scaled(text: &str, plain_shift: u32) -> Result<u64, String> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[number.len()..];
    let number = number.trim_end();
    let number = number.strip_prefix('+').unwrap_or(number);
    if number.contains(',') {
        return Err(format!(
            "`{text}` is ambiguous: a comma can be a decimal or a thousands separator; \
             use a decimal point and no grouping, as in 1.5G or 1500M"
        ));
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("`{text}` is not a size; examples: 512M, 1.5G"));
    }
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" if !fraction.is_empty() => {
            return Err(format!("`{text}` needs a unit, as in {text}G"));
        }
        "" => plain_shift,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(format!("unknown unit `{unit}`; use K, M, G or T")),
    };
    if fraction.len() == 3 && (1..=3).contains(&whole.len()) && !whole.starts_with('0') {
        return Err(format!(
            "`{text}` is ambiguous: the point can be a thousands separator; \
             write {digits}{unit} or {number}0{unit}"
        ));
    }
    let value = || {
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        let product = digits.parse::<u128>().ok()?.checked_mul(1 << shift)?;
        u64::try_from(product.div_ceil(divisor)).ok()
    };
    value().ok_or_else(|| format!("`{text}` is too large"))
}

/// Formats bytes in the largest unit that fits, with at most two decimals.
pub(crate) fn bytes(bytes: u64) -> String {
    api::units::Bytes(bytes).to_string()
}

/// Formats a size like [`bytes`].
pub(crate) fn mib(size: Mib) -> String {
    size.bytes().map_or_else(|| size.to_string(), bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_written() {
        for (text, mib) in [
            ("256", 256),
            ("256M", 256),
            ("2G", 2048),
            ("1tib", 1 << 20),
            ("1.5G", 1536),
            ("1 GiB", 1024),
            (" 20\u{a0}GB ", 20480),
            (".5Gi", 512),
            ("0.125G", 128),
            ("1.1G", 1127),
            ("1.1250G", 1152),
            ("2048K", 2),
            ("0", 0),
        ] {
            assert_eq!(parse(text), Ok(Mib(mib)), "{text}");
        }
    }

    #[test]
    fn an_invalid_size_is_rejected_with_its_cause() {
        for (text, cause) in [
            ("", "not a size"),
            ("G", "not a size"),
            ("-1", "not a size"),
            ("1.2.3G", "not a size"),
            ("1K", "minimum"),
            ("1.5", "needs a unit"),
            ("2X", "unknown unit"),
            ("1,5G", "ambiguous"),
            ("1,024 MB", "ambiguous"),
            ("1.024M", "ambiguous"),
            ("99999999999999999999", "too large"),
            ("18446744073709551615T", "too large"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn a_printed_size_parses_to_within_one_percent() {
        assert_eq!(
            [bytes(0), mib(Mib(100)), mib(Mib(1536))],
            ["0 B", "100 MiB", "1.5 GiB"]
        );
        for size in (1..5000).chain((5000..1 << 26).step_by(9973)) {
            let parsed = parse(&mib(Mib(size))).unwrap();
            assert!(parsed.0.abs_diff(size) <= size / 100, "{size}");
        }
    }
}
