//! Bounds untrusted XML before it is parsed.
//!
//! The parser recurses without a limit, and its time is quadratic in the attributes of an element
//! and in the namespaces in scope.

/// The most that a document may have.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Levels of nested elements.
    pub depth: usize,
    /// Attributes of one element, and namespace declarations in scope.
    pub attributes: usize,
    /// Tags and attributes in total.
    pub items: usize,
}

/// The limit that a document exceeds, with its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    /// See [`Limits::depth`].
    #[error("XML that is nested more than {0} levels deep")]
    Depth(usize),
    /// See [`Limits::attributes`].
    #[error("an XML element with more than {0} attributes or namespaces")]
    Attributes(usize),
    /// See [`Limits::items`].
    #[error("XML with more than {0} elements and attributes")]
    Items(usize),
}

impl Limits {
    /// Checks a document as far as it is well-formed.
    ///
    /// # Errors
    /// It exceeds a limit.
    pub fn check(self, mut rest: &str) -> Result<(), Excess> {
        const SKIPPED: [(&str, &str); 3] = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")];
        // For each open element, the number of namespace declarations in scope.
        let mut open: Vec<usize> = Vec::new();
        let mut items = 0;
        while let Some((_, tag)) = rest.split_once('<') {
            if let Some((start, end)) = SKIPPED.iter().find(|(start, _)| tag.starts_with(start)) {
                rest = tag[start.len()..].split_once(end).map_or("", |it| it.1);
                items += 1;
            } else if let Some(after) = tag.strip_prefix('/') {
                open.pop();
                rest = after;
            } else {
                let (length, attributes) = measure_tag(tag);
                let declared = tag[..length].matches("xmlns").count().min(attributes);
                let namespaces = open.last().unwrap_or(&0) + declared;
                if attributes.max(namespaces) > self.attributes {
                    return Err(Excess::Attributes(self.attributes));
                }
                if !tag[..length].ends_with('/') {
                    open.push(namespaces);
                }
                items += 1 + attributes;
                rest = &tag[length..];
            }
            if open.len() > self.depth {
                return Err(Excess::Depth(self.depth));
            }
            if items > self.items {
                return Err(Excess::Items(self.items));
            }
        }
        Ok(())
    }
}

/// The length of a start tag without its `>`, and the number of its attributes.
fn measure_tag(tag: &str) -> (usize, usize) {
    let (mut quote, mut attributes) = (None, 0);
    for (offset, byte) in tag.bytes().enumerate() {
        match (quote, byte) {
            (None, b'>') => return (offset, attributes),
            (None, b'"' | b'\'') => (quote, attributes) = (Some(byte), attributes + 1),
            (Some(opening), _) if opening == byte => quote = None,
            _ => {}
        }
    }
    (tag.len(), attributes)
}
