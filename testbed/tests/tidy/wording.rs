//! Product code decides by codes and fields, never by the words of a message.
//!
//! The rule recognizes a message by the name of its field or variable.

use regex::Regex;

use super::{files, text};

/// The files that may search a message, each with the reason.
#[rustfmt::skip]
const EXCEPTIONS: &[(&str, &str)] = &[
    ("hostd/state/src/records/reason/legacy.rs", "reads text that releases have stored"),
    ("hostd/src/http/body.rs", "rewords the errors of serde_json, which have no fields"),
    ("dashboard/src/format/api-wording.ts", "rewords messages for display"),
    ("dashboard/src/components/field-errors.ts", "chooses where a form displays a message"),
    ("hostd/storage/src/driver/shared_lun/group.rs", "reads the output of LVM"),
    ("hostd/vms/src/agent/guest.rs", "reads the errors of the QEMU guest agent"),
    ("vmm/src/devices/vmware/freeze.rs", "reads the events of VMware Tools"),
];

const TESTS: &str =
    r"^(testbed|hostd/testing|dashboard/test)/|/(tests|benches)/|tests\.rs$|\.spec\.ts$";

const MESSAGE: &str = r"(\b(message|cause|hint|warning|description)|\.(next|original)|\b(error|err|fault|failure|refused)(\.inner\(\))?\.to_string\(\)|\bchain\(&?\w+\))";
const CONVERSIONS: &str = r"(\s*\??\.(as_str|as_deref|trim|to_lowercase|toLowerCase)\(\))*";
const SEARCH: &str = r"\s*\??\.(contains|(starts|ends)_with|strip_(prefix|suffix)|r?split(_once)?|r?find|includes|(starts|ends)With|indexOf|match(All)?)\(\s*";
/// A literal, a regular expression or a constant.
const WORDS: &str = r#"(["`/]|'`'|r#?"|&format!|(\w+::)*[A-Z_]{2})"#;

fn rule() -> Regex {
    let patterns = [
        format!("{MESSAGE}{CONVERSIONS}{SEARCH}{WORDS}"),
        format!(r#"{MESSAGE}{CONVERSIONS} [!=]==? (Some\()?"[^"]"#),
        format!(r"match [\w.]*{MESSAGE}\.as_str\(\) \{{"),
        format!(r"\.(exec|test)\([\w.?]*{MESSAGE}\)"),
        format!(r#"warnings\.iter\(\)\.\w+\(\|\w+\| \w+{SEARCH}""#),
        r#""((unknown|missing|duplicate) (field|variant)|invalid type:)"#.to_owned(),
    ];
    Regex::new(&patterns.join("|")).expect("the patterns are valid")
}

/// The searches in a file, without those of its inline test module.
fn searches<'a>(rule: &Regex, source: &'a str) -> Vec<&'a str> {
    let product = source.split("mod tests {").next();
    let found = rule.find_iter(product.unwrap_or_default());
    found.map(|it| it.as_str()).collect()
}

#[test]
fn nothing_decides_by_the_words_of_a_message() {
    let (rule, tests) = (rule(), Regex::new(TESTS).unwrap());
    let (mut found, mut unused) = (Vec::new(), EXCEPTIONS.to_vec());
    for path in files() {
        let name = path.to_str().unwrap();
        let is_code = [".rs", ".ts", ".tsx"].iter().any(|it| name.ends_with(it));
        if !is_code || tests.is_match(name) {
            continue;
        }
        for search in searches(&rule, &text(&path).unwrap_or_default()) {
            unused.retain(|it| it.0 != name);
            if !EXCEPTIONS.iter().any(|it| it.0 == name) {
                found.push(format!("{name}: {search}"));
            }
        }
    }
    assert!(found.is_empty(), "use a code or a field in {found:#?}");
    assert!(unused.is_empty(), "remove the exceptions {unused:#?}");
}

#[test]
fn the_rule_finds_searches_in_messages_and_nothing_else() {
    let rule = rule();
    for refused in [
        r#"if error.message.contains("out of space") {"#,
        "match cause.contains(moving::NOT_EXTENDED) {",
        "fault.next\n    .to_lowercase()\n    .starts_with(WORDS)",
        r#"error.to_string().strip_prefix("no such ")"#,
        "message.split('`').nth(1)",
        r#"fault.cause == "it failed""#,
        "match refused.hint.as_str() {",
        r#"warnings.iter().any(|it| it.contains("reservations"))"#,
        r#"text.starts_with("unknown field")"#,
        "/another pool, `(.*)`/.exec(condition.cause)",
        "warning.startsWith(`property ${key}`)",
        r#"error?.message?.includes("exists")"#,
    ] {
        assert_eq!(searches(&rule, refused).len(), 1, "{refused}");
    }
    for allowed in [
        "fault.code == FaultCode::NoSpace",
        "message.flags.contains(LinkFlags::Up)",
        "message.contains(char::is_control)",
        r#"name.starts_with("eth")"#,
        "line.message.contains(filter)",
        "#[cfg(test)]\nmod tests {\n    assert!(message.contains(\"full\"));",
    ] {
        assert!(searches(&rule, allowed).is_empty(), "{allowed}");
    }
}
