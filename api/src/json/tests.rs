//! Compares the reader with `serde_json`.

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::Serialize;
use serde_json::Value;

use super::*;
use crate as api;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
enum Shape {
    Unit,
    Newtype(Option<u8>),
    Tuple(i8, bool),
    Struct { text: String },
}

#[derive(Debug, PartialEq, Deserialize)]
struct Record {
    by_number: BTreeMap<i64, (u64, f64)>,
    by_variant: BTreeMap<Shape, crate::units::Millis>,
    shapes: Vec<Shape>,
    absent: Option<char>,
}

const RECORD: &str = r#" {"by_number": {"-1" : [18446744073709551615, 0.1], "20": [0,-1.5e300]},
    "unknown": [{"]": "\\", "b": [null, "}\""]}], "by_variant":{"Unit":9007199254740993},
    "sh\u0061pes": ["Unit", {"Unit": null}, {"Newtype": null}, {"Newtype":255},
        {"Tuple": [-128, true]}, {"Struct": {"text": "é\n\ud83d\ude00\\"}}, {"Struct":{"text":""}}]} "#;

/// Returns whether both readers accept `json`.
fn compare<T: DeserializeOwned + PartialEq + Debug>(json: &str) -> bool {
    let ours = from_slice::<T>(json.as_bytes()).ok();
    assert_eq!(ours, serde_json::from_str(json).ok(), "{json}");
    ours.is_some()
}

#[test]
fn a_document_and_its_mutations_are_read_as_serde_json_reads_them() {
    assert!(compare::<Record>(RECORD) && compare::<Value>(RECORD));
    for (at, character) in RECORD.char_indices() {
        let (before, after) = (&RECORD[..at], &RECORD[at + character.len_utf8()..]);
        compare::<Record>(before);
        for new in [
            "", " ", "\"", "\\", ",", ":", "0", "9", "-", "]", "}", "[]", "{}", "null",
        ] {
            let json = [before, new, after].concat();
            compare::<Record>(&json);
            compare::<Value>(&json);
        }
    }
}

#[test]
fn values_of_the_wrong_shape_are_refused() {
    for shapes in [
        r#"["Newtype", 1]"#,
        r#"[{}]"#,
        r#"[{"Unit": 1}]"#,
        r#"[{"Unit": null, "Newtype": 1}]"#,
        r#"[{"Newtype": "1"}]"#,
        r#"[{"Tuple": [1]}]"#,
        r#"[{"Tuple": [1, true, 2]}]"#,
        r#"[{"Struct": {"text": "a", "text": "b"}}]"#,
    ] {
        assert!(!compare::<Vec<Shape>>(shapes), "{shapes}");
    }
    assert!(from_slice::<String>(b"\"\xff\"").is_err());
    let error = from_slice::<Shape>(br#"{"Struct": ["a"]}"#).unwrap_err();
    assert_eq!(error.to_string(), "expected an object at byte 11");
}

#[test]
fn nesting_is_limited() {
    let accepts = |depth| compare::<Value>(&("[".repeat(depth) + &"]".repeat(depth)));
    assert_eq!([127, 128, 100_000].map(accepts), [true, false, false]);
}

#[derive(Debug, PartialEq, Serialize, DeserializeTagged)]
#[serde(tag = "kind", rename_all = "snake_case")]
enum Order {
    DoNothing,
    Resize {
        bytes: u64,
        #[serde(default)]
        force: bool,
    },
}

#[test]
fn a_tag_is_found_at_any_position() {
    let read = |json: &str| {
        compare::<Order>(json);
        from_slice::<Order>(json.as_bytes()).ok()
    };
    let resize = Some(Order::Resize {
        bytes: u64::MAX,
        force: false,
    });
    assert_eq!(read(&serde_json::to_string(&resize).unwrap()), resize);
    assert_eq!(
        read(r#"{"bytes": 18446744073709551615, "kind": "resize"}"#),
        resize
    );
    assert_eq!(
        read(r#"{"later": 1, "kind": "do_nothing"}"#),
        Some(Order::DoNothing)
    );
    for bad in [
        "{}",
        r#"{"kind": 0}"#,
        r#"{"kind": "later"}"#,
        r#"{"kind": "resize"}"#,
    ] {
        assert_eq!(read(bad), None, "{bad}");
    }
}
