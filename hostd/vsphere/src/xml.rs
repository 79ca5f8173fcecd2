//! Parses untrusted XML into a tree of bounded size and depth, and escapes text for requests.

use std::str::FromStr;

use crate::Error;
use crate::error::printable;

const SCHEMA_INSTANCE: &str = "http://www.w3.org/2001/XMLSchema-instance";
/// Each snapshot nests one level deeper, and a disk has at most 255 parents.
const DEPTH_MAX: usize = 300;
/// Tags and attributes in one reply.
const ITEMS_MAX: usize = 400_000;
/// Attributes of one element, and namespace declarations in scope. The parser's time is quadratic
/// in both.
const ATTRIBUTES_MAX: usize = 32;

/// An element. Names and types have no namespace.
#[derive(Debug, Default)]
pub(crate) struct Element {
    pub(crate) name: String,
    /// The `type` attribute of a managed object reference, or else `xsi:type`.
    pub(crate) kind: String,
    pub(crate) text: String,
    pub(crate) children: Vec<Element>,
}

/// Stands for a missing element, so that lookups can be chained.
pub(crate) static ABSENT: Element = Element {
    name: String::new(),
    kind: String::new(),
    text: String::new(),
    children: Vec::new(),
};

impl Element {
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, Error> {
        // A stray byte in one VM's notes must not hide all VMs.
        let text = String::from_utf8_lossy(bytes);
        check_size(&text).map_err(|cause| Error::Protocol(format!("its XML {cause}")))?;
        let document = roxmltree::Document::parse(&text).map_err(|error| {
            Error::Protocol(format!("it is not XML: {}", printable(&error.to_string())))
        })?;
        Ok(Self::of(document.root_element()))
    }

    fn of(node: roxmltree::Node<'_, '_>) -> Self {
        let mut element = Self {
            name: node.tag_name().name().to_owned(),
            ..Self::default()
        };
        for attribute in node.attributes().filter(|it| it.name() == "type") {
            let is_schema_type = attribute.namespace() == Some(SCHEMA_INSTANCE);
            if !is_schema_type || element.kind.is_empty() {
                let kind = attribute.value().rsplit(':').next().unwrap_or_default();
                element.kind = kind.to_owned();
            }
        }
        for child in node.children() {
            if child.is_element() {
                element.children.push(Self::of(child));
            } else if child.is_text() {
                element.text.push_str(child.text().unwrap_or_default());
            }
        }
        element
    }

    pub(crate) fn exists(&self) -> bool {
        !self.name.is_empty()
    }

    /// The first child with this name, or [`ABSENT`].
    pub(crate) fn get(&self, name: &str) -> &Self {
        let child = self.children.iter().find(|it| it.name == name);
        child.unwrap_or(&ABSENT)
    }

    /// Removes and returns the first child with this name, or one that does not exist.
    pub(crate) fn take(&mut self, name: &str) -> Self {
        let child = self.children.iter_mut().find(|it| it.name == name);
        child.map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |it| it.name == name)
    }

    pub(crate) fn is_true(&self) -> bool {
        matches!(self.text.trim(), "true" | "1")
    }

    pub(crate) fn number<T: FromStr>(&self) -> Option<T> {
        self.text.trim().parse().ok()
    }

    /// The text, unless it is empty.
    pub(crate) fn optional(&self) -> Option<String> {
        (!self.text.is_empty()).then(|| self.text.clone())
    }
}

/// Runs before the parser, which recurses and has no depth limit. Malformed XML may pass.
fn check_size(text: &str) -> Result<(), &'static str> {
    // For each open element, the number of namespace declarations in scope.
    let mut open: Vec<usize> = Vec::new();
    let mut items = 0;
    let mut rest = text;
    while let Some((_, tag)) = rest.split_once('<') {
        let skipped = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")];
        let skipped = skipped.iter().find(|(start, _)| tag.starts_with(start));
        if let Some((start, end)) = skipped {
            rest = tag[start.len()..].split_once(end).ok_or("is cut off")?.1;
            items += 1;
        } else if let Some(after) = tag.strip_prefix('/') {
            open.pop();
            rest = after;
        } else {
            let (length, attributes) = measure_tag(tag).ok_or("is cut off")?;
            let mut namespaces = open.last().copied().unwrap_or(0);
            if attributes > 0 {
                namespaces += tag[..length].matches("xmlns").count();
            }
            if attributes.max(namespaces) > ATTRIBUTES_MAX {
                return Err("has too many attributes");
            }
            if !tag[..length].ends_with('/') {
                open.push(namespaces);
            }
            items += 1 + attributes;
            rest = &tag[length..];
        }
        if open.len() > DEPTH_MAX {
            return Err("is nested too deeply");
        }
        if items > ITEMS_MAX {
            return Err("has too many elements");
        }
    }
    Ok(())
}

/// The offset of the `>` that ends a start tag, and the number of its attributes.
fn measure_tag(tag: &str) -> Option<(usize, usize)> {
    let (mut quote, mut attributes) = (None, 0);
    for (offset, byte) in tag.bytes().enumerate() {
        match (quote, byte) {
            (None, b'>') => return Some((offset, attributes)),
            (None, b'"' | b'\'') => (quote, attributes) = (Some(byte), attributes + 1),
            (Some(opening), _) if opening == byte => quote = None,
            _ => {}
        }
    }
    None
}

/// Escapes text for an element or a quoted attribute.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
        .replace('\r', "&#13;")
}

/// A managed object reference in a request.
pub(crate) fn reference(element: &str, kind: &str, id: &str) -> String {
    format!(r#"<{element} type="{kind}">{}</{element}>"#, escape(id))
}
