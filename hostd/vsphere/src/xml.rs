//! Parses untrusted XML into a tree of bounded size and depth, and escapes text for requests.

use std::str::FromStr;

use api::xml::Limits;

use crate::Error;
use crate::error::printable;

const SCHEMA_INSTANCE: &str = "http://www.w3.org/2001/XMLSchema-instance";
const LIMITS: Limits = Limits {
    // Each snapshot nests one level deeper, and a disk has at most 255 parents.
    depth: 300,
    attributes: 32,
    items: 400_000,
};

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
        (LIMITS.check(&text)).map_err(|excess| Error::Protocol(format!("it has {excess}")))?;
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
