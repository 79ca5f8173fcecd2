//! Parses an OVF descriptor within limits, and looks up elements without regard to namespaces.

use api::xml::Limits;
use roxmltree::{Document, Node, ParsingOptions};

use super::{OvaError, damaged, unsupported};
use crate::convert::ConvertError;
use crate::unpack::plain;

/// Most elements, comments and texts.
const NODES_MAX: u32 = 100_000;
const LIMITS: Limits = Limits {
    // VirtualBox needs about ten.
    depth: 64,
    attributes: 64,
    // The parser counts the nodes itself.
    items: usize::MAX,
};

/// Parses a descriptor. Document types are refused, so there are no entities to expand.
pub(super) fn parse(text: &str) -> Result<Document<'_>, OvaError> {
    (LIMITS.check(text)).map_err(|excess| ConvertError::unsupported(excess.to_string()))?;
    let options = ParsingOptions {
        allow_dtd: false,
        nodes_limit: NODES_MAX,
    };
    let document = Document::parse_with_options(text, options).map_err(|error| match error {
        roxmltree::Error::NodesLimitReached => {
            unsupported("a descriptor with more than 100,000 XML nodes")
        }
        error => {
            let error = plain(&error.to_string());
            ConvertError::damaged(format!("the OVF descriptor is not valid XML: {error}")).into()
        }
    })?;
    match document.root_element().tag_name().name() {
        "Envelope" => Ok(document),
        _ => Err(damaged("the descriptor is not an OVF envelope")),
    }
}

/// The name of an element. OVF 0.9 and oVirt write `<Section xsi:type="ovf:DiskSection_Type">`.
pub(super) fn name<'a>(node: Node<'a, '_>) -> &'a str {
    let tag = node.tag_name().name();
    match attribute(node, "type") {
        Some(kind) if matches!(tag, "Section" | "Content") => {
            let kind = kind.rsplit(':').next().unwrap_or(kind);
            kind.trim_end_matches("_Type")
        }
        _ => tag,
    }
}

/// The child elements with this name. Case is ignored: `InstanceID` is also written `InstanceId`.
pub(super) fn children<'a, 'i>(
    node: Node<'a, 'i>,
    wanted: &'static str,
) -> impl Iterator<Item = Node<'a, 'i>> {
    let elements = node.children().filter(Node::is_element);
    elements.filter(move |child| name(*child).eq_ignore_ascii_case(wanted))
}

pub(super) fn child<'a, 'i>(node: Node<'a, 'i>, name: &'static str) -> Option<Node<'a, 'i>> {
    children(node, name).next()
}

/// The text of a child element, unless it is empty.
pub(super) fn text<'a>(node: Node<'a, '_>, name: &'static str) -> Option<&'a str> {
    let mut texts = child(node, name)?.children().filter(Node::is_text);
    texts.find_map(|it| Some(it.text()?.trim()).filter(|text| !text.is_empty()))
}

/// An attribute's value exactly as written.
pub(super) fn verbatim<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let found = node.attributes().find(|it| it.name() == name)?;
    Some(found.value())
}

/// An attribute's trimmed value, unless it is empty.
pub(super) fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    Some(verbatim(node, name)?.trim()).filter(|value| !value.is_empty())
}

pub(super) fn is_true(value: Option<&str>) -> bool {
    value.is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// Whether an element applies in a deployment configuration (DSP0243 §9.8).
pub(super) fn applies(node: Node<'_, '_>, configuration: &str) -> bool {
    attribute(node, "configuration").is_none_or(|list| {
        list == configuration || list.split_whitespace().any(|id| id == configuration)
    })
}

/// Bytes per unit: `byte * 2^20` (DSP0004, Annex C), or a word such as `MegaBytes`.
pub(super) fn unit_bytes(unit: &str) -> Option<u64> {
    let unit: String = unit.split_whitespace().collect();
    let unit = unit.to_ascii_lowercase();
    let mut factors = unit.split('*').map(|factor| match factor {
        "byte" | "bytes" | "b" => Some(1),
        "kilobytes" | "kb" | "kib" => Some(1 << 10),
        "megabytes" | "mb" | "mib" => Some(1 << 20),
        "gigabytes" | "gb" | "gib" => Some(1 << 30),
        _ => {
            let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
            base.parse::<u64>()
                .ok()?
                .checked_pow(exponent.parse().ok()?)
        }
    });
    factors.try_fold(1_u64, |product, factor| product.checked_mul(factor?))
}
