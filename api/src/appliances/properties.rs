//! OVF properties: settings that an appliance asks for at deployment (DSP0243 §9.5).

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;
use crate::vms::is_default;

/// A setting that the guest reads from its OVF environment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ApplianceProperty {
    /// Key in the OVF environment, including the class and instance of its product section.
    pub key: String,
    /// Label for forms.
    pub label: String,
    /// Description for forms.
    pub description: String,
    /// OVF type, such as `string`, `boolean`, `uint16` or `real32`.
    pub value_type: String,
    /// Default value. The API shows an empty default for a password.
    pub default: String,
    /// Whether an import can set the value.
    pub configurable: bool,
    /// Whether the value is a password.
    pub password: bool,
    /// Allowed values. Any value is allowed if empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub choices: Vec<String>,
    /// Minimum of an integer, or minimum length of a string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min: Option<i64>,
    /// Maximum of an integer, or maximum length of a string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<i64>,
}

impl ApplianceProperty {
    /// Checks a value, and returns the form in which the guest receives it.
    ///
    /// # Errors
    /// What the value must be, as the end of a sentence. Never contains the value.
    pub fn check(&self, value: &str) -> Result<String, String> {
        let within = |number: Option<i128>, (low, high): (i128, i128), what: &str| {
            let low = self.min.map_or(low, |min| low.max(min.into()));
            let high = self.max.map_or(high, |max| high.min(max.into()));
            match number.is_some_and(|number| (low..=high).contains(&number)) {
                true => Ok(value.to_owned()),
                false => Err(format!("{what} from {low} to {high}")),
            }
        };
        if value.chars().any(|c| !is_xml_character(c)) {
            return Err("text without control characters".to_owned());
        }
        if !self.choices.is_empty() && !self.choices.iter().any(|choice| choice == value) {
            return Err(format!("one of {}", self.choices.join(", ")));
        }
        if let Some(range) = integer_range(&self.value_type) {
            return within(value.parse().ok(), range, "an integer");
        }
        match self.value_type.as_str() {
            // Guest scripts compare with the spelling that vSphere uses.
            "boolean" if value.eq_ignore_ascii_case("true") => Ok("True".to_owned()),
            "boolean" if value.eq_ignore_ascii_case("false") => Ok("False".to_owned()),
            "boolean" => Err("true or false".to_owned()),
            "real" | "real32" | "real64" => match value.parse::<f64>() {
                Ok(number) if number.is_finite() => Ok(value.to_owned()),
                _ => Err("a number".to_owned()),
            },
            _ => {
                let length = value.chars().count() as i128;
                within(Some(length), (0, 65_535), "text with a length")
            }
        }
    }
}

/// XML 1.0 §2.2.
fn is_xml_character(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

fn integer_range(value_type: &str) -> Option<(i128, i128)> {
    let (sign, bits) = value_type.split_once("int")?;
    let bits: u32 = bits.parse().unwrap_or(32).clamp(8, 64);
    match sign {
        "u" => Some((0, (1 << bits) - 1)),
        "s" | "" => Some((-(1 << (bits - 1)), (1 << (bits - 1)) - 1)),
        _ => None,
    }
}
