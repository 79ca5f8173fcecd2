//! Builds `ovf-env.xml`, from which a guest reads its OVF properties (DSP0243 §11).

use api::appliances::{Appliance, ApplianceProperty, VmImport};
use api::users::Secret;

use crate::records::Refused;

const NAMESPACE: &str = "http://schemas.dmtf.org/ovf/environment/1";

/// The environment document, if the appliance has properties.
pub(super) fn document(
    appliance: &Appliance,
    request: &VmImport,
) -> Result<Option<Secret>, Refused> {
    for (key, value) in &request.properties {
        let property = appliance.properties.iter().find(|it| it.key == *key);
        let problem = match property {
            None => Some("is not defined by the OVA".to_owned()),
            Some(property) if !property.configurable => Some("is not configurable".to_owned()),
            Some(property) => property
                .check(&value.0)
                .err()
                .map(|it| format!("must be {it}")),
        };
        if let Some(problem) = problem {
            return Err(Refused::invalid(
                format!("property `{}` {problem}", key.escape_debug()),
                "`lqx image show` and the image's `appliance` list the properties",
            ));
        }
    }
    if appliance.properties.is_empty() {
        return Ok(None);
    }
    let line = |property| {
        let value = property_value(appliance, request, property).unwrap_or_default();
        let (key, value) = (escape(&property.key), escape(&value));
        format!("    <Property oe:key=\"{key}\" oe:value=\"{value}\"/>\n")
    };
    let properties: String = appliance.properties.iter().map(line).collect();
    let name = escape(request.name.as_str());
    Ok(Some(Secret(format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<Environment xmlns="{NAMESPACE}" xmlns:oe="{NAMESPACE}" oe:id="{name}">
  <PlatformSection>
    <Kind>limiquantix</Kind>
    <Version>1</Version>
    <Vendor>limiquantix</Vendor>
    <Locale>en</Locale>
  </PlatformSection>
  <PropertySection>
{properties}  </PropertySection>
</Environment>
"#
    ))))
}

/// The value that the guest receives. `None` for an expression that only vCenter can evaluate,
/// such as `${autoIp:VM Network}`.
pub fn property_value(
    appliance: &Appliance,
    request: &VmImport,
    property: &ApplianceProperty,
) -> Option<String> {
    let mut source = property;
    // A default can refer to another property. The bound ends a cycle.
    for _ in 0..8 {
        let given = request.properties.get(&source.key);
        let reference = source
            .default
            .strip_prefix("${")
            .and_then(|it| it.strip_suffix('}'));
        let value = match (given, reference) {
            (Some(given), _) => given.0.as_str(),
            (None, None) => source.default.as_str(),
            (None, Some("vm.name")) => request.name.as_str(),
            (None, Some(key)) => {
                source = appliance.properties.iter().find(|it| it.key == key)?;
                continue;
            }
        };
        return Some(property.check(value).unwrap_or_else(|_| value.to_owned()));
    }
    None
}

/// Escapes an attribute value. A parser would turn literal line breaks and tabs into spaces.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            '&' => escaped += "&amp;",
            '<' => escaped += "&lt;",
            '>' => escaped += "&gt;",
            '"' => escaped += "&quot;",
            '\t' | '\n' | '\r' => escaped += &format!("&#{};", u32::from(character)),
            _ => escaped.push(character),
        }
    }
    escaped
}
