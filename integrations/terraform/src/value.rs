//! Terraform's values as JSON, and their MessagePack encoding.
//!
//! A value that is not known until the apply is an object with a key that no attribute can have.

use rmpv::Value as Packed;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::protocol::DynamicValue;

const UNKNOWN: &str = "(unknown)";

pub fn unknown() -> Value {
    json!({UNKNOWN: true})
}

pub fn is_unknown(value: &Value) -> bool {
    value.get(UNKNOWN).is_some()
}

/// Whether no part of the value is unknown.
pub fn is_known(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().all(is_known),
        Value::Object(fields) => !is_unknown(value) && fields.values().all(is_known),
        _ => true,
    }
}

/// Returns the value unless it is null or unknown.
pub fn given(value: &Value) -> Option<&Value> {
    (!value.is_null() && !is_unknown(value)).then_some(value)
}

/// The elements of a list. Any other value has none.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The content of a string. Any other value is empty.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Replaces each unknown value by the value at the same place in `actual`.
pub fn fill(value: &mut Value, actual: &Value) {
    if is_unknown(value) {
        *value = actual.clone();
    } else if let Some(list) = value.as_array_mut() {
        for (index, item) in list.iter_mut().enumerate() {
            fill(item, &actual[index]);
        }
    } else if let Some(object) = value.as_object_mut() {
        for (name, field) in object {
            fill(field, &actual[name]);
        }
    }
}

pub fn decode(value: Option<&DynamicValue>) -> Result<Value> {
    let invalid = |error: &dyn std::fmt::Display| Error::Decode(error.to_string());
    match value {
        Some(value) if !value.msgpack.is_empty() => {
            unpack(rmpv::decode::read_value(&mut &value.msgpack[..]).map_err(|e| invalid(&e))?)
        }
        Some(value) if !value.json.is_empty() => {
            serde_json::from_slice(&value.json).map_err(|e| invalid(&e))
        }
        _ => Ok(Value::Null),
    }
}

pub fn encode(value: &Value) -> Option<DynamicValue> {
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &pack(value)).expect("a vector accepts every write");
    Some(DynamicValue {
        msgpack,
        json: Vec::new(),
    })
}

fn unpack(value: Packed) -> Result<Value> {
    Ok(match value {
        Packed::Nil => Value::Null,
        Packed::Boolean(value) => value.into(),
        Packed::Integer(number) => match number.as_i64() {
            Some(number) => number.into(),
            None => number.as_u64().into(),
        },
        Packed::F32(number) => number.into(),
        Packed::F64(number) => number.into(),
        Packed::String(text) => text.into_str().into(),
        Packed::Array(list) => Value::Array(list.into_iter().map(unpack).collect::<Result<_>>()?),
        Packed::Map(fields) => {
            let field = |(name, value): (Packed, _)| {
                Ok((name.as_str().unwrap_or_default().to_owned(), unpack(value)?))
            };
            Value::Object(fields.into_iter().map(field).collect::<Result<_>>()?)
        }
        // Every extension type is an unknown value. Its content only narrows what it can become.
        Packed::Ext(..) => unknown(),
        Packed::Binary(_) => return Err(Error::Decode("binary data".to_owned())),
    })
}

fn pack(value: &Value) -> Packed {
    match value {
        value if is_unknown(value) => Packed::Ext(0, vec![0]),
        Value::Null => Packed::Nil,
        Value::Bool(value) => (*value).into(),
        Value::Number(number) => (number.as_i64().map(Packed::from))
            .or(number.as_u64().map(Packed::from))
            .unwrap_or(Packed::F64(number.as_f64().unwrap_or_default())),
        Value::String(text) => text.as_str().into(),
        Value::Array(list) => Packed::Array(list.iter().map(pack).collect()),
        Value::Object(fields) => Packed::Map(
            (fields.iter())
                .map(|(name, value)| (name.as_str().into(), pack(value)))
                .collect(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_encoding_and_unknowns_are_filled() -> Result<()> {
        let value = json!({"a": [1, -2, unknown()], "b": {"c": unknown(), "d": "é"}, "e": null});
        let mut decoded = decode(encode(&value).as_ref())?;
        assert_eq!(decoded, value);
        fill(&mut decoded, &json!({"a": [0, 0, 3], "e": 5}));
        let filled = json!({"a": [1, -2, 3], "b": {"c": null, "d": "é"}, "e": null});
        assert_eq!(decoded, filled);
        Ok(())
    }

    #[test]
    fn a_refined_unknown_value_is_unknown() -> Result<()> {
        // Extension 12 with the refinement "not null".
        let msgpack = vec![0xc7, 3, 12, 0x81, 1, 0xc2];
        let json = Vec::new();
        assert!(is_unknown(&decode(Some(&DynamicValue { msgpack, json }))?));
        Ok(())
    }
}
