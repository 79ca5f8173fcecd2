//! A position in a JSON document whose syntax is known to be valid.

use serde::de::{Error as _, IgnoredAny};
use serde_json::{Error, Number, Result};

/// Keeps a deeply nested document from overflowing the stack. `serde_json` has the same limit.
const DEPTH_MAX: usize = 127;

/// Treats commas and colons as white space. `serde_json` converts numbers and escape sequences.
pub(super) struct Cursor<'a> {
    text: &'a str,
    at: usize,
    depth: usize,
    /// The last string that had an escape sequence.
    unescaped: String,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(json: &'a [u8]) -> Result<Self> {
        serde_json::from_slice::<IgnoredAny>(json)?;
        Ok(Self {
            text: str::from_utf8(json).map_err(Error::custom)?,
            at: 0,
            depth: 0,
            unescaped: String::new(),
        })
    }

    /// The first byte of the next token, or 0 at the end of the document.
    #[inline(never)]
    pub(super) fn peek(&mut self) -> u8 {
        loop {
            match self.byte() {
                b' ' | b'\t' | b'\r' | b'\n' | b',' | b':' => self.at += 1,
                byte => return byte,
            }
        }
    }

    /// Consumes a bracket or a scalar. A string keeps its quotes.
    pub(super) fn token(&mut self) -> &'a str {
        let first = self.peek();
        let start = self.at;
        match first {
            b'{' | b'}' | b'[' | b']' => self.at += 1,
            b'"' => {
                // Valid syntax guarantees the closing quote.
                let (bytes, mut end) = (self.text.as_bytes(), start + 1);
                while bytes[end] != b'"' {
                    end += if bytes[end] == b'\\' { 2 } else { 1 };
                }
                self.at = end + 1;
            }
            _ => {
                while !matches!(self.byte(), 0..=b' ' | b',' | b'}' | b']') {
                    self.at += 1;
                }
            }
        }
        &self.text[start..self.at]
    }

    pub(super) fn string(&mut self) -> Result<&str> {
        if self.peek() != b'"' {
            return Err(expected("a string"));
        }
        let token = self.token();
        if token.as_bytes().contains(&b'\\') {
            self.unescaped = serde_json::from_slice(token.as_bytes())?;
            return Ok(&self.unescaped);
        }
        Ok(&token[1..token.len() - 1])
    }

    /// Consumes a number, which has quotes if it is a map key.
    pub(super) fn number(&mut self) -> Result<Number> {
        let mut token = self.token();
        if self.text[self.at..].trim_ascii_start().starts_with(':') {
            token = token.trim_matches('"');
        }
        token.parse().map_err(|_| expected("a number"))
    }

    pub(super) fn take_null(&mut self) -> bool {
        self.peek() == b'n' && self.token() == "null"
    }

    /// Consumes a value of any type.
    pub(super) fn skip(&mut self) {
        let mut depth = 0_isize;
        loop {
            match self.token() {
                "{" | "[" => depth += 1,
                "}" | "]" => depth -= 1,
                _ => {}
            }
            if depth <= 0 {
                return;
            }
        }
    }

    pub(super) fn open(&mut self, bracket: u8) -> Result<()> {
        if self.peek() != bracket {
            return Err(expected(if bracket == b'{' {
                "an object"
            } else {
                "an array"
            }));
        }
        if self.depth == DEPTH_MAX {
            return Err(Error::custom("recursion limit exceeded"));
        }
        self.depth += 1;
        self.at += 1;
        Ok(())
    }

    /// Moves to the name of an enum variant. Returns whether that opened an object.
    pub(super) fn open_variant(&mut self) -> Result<bool> {
        match self.peek() {
            b'{' => self.open(b'{').map(|()| true),
            _ => Ok(false),
        }
    }

    /// Consumes the next token if it is a closing bracket.
    pub(super) fn take_end(&mut self) -> bool {
        let is_end = matches!(self.peek(), b'}' | b']');
        if is_end {
            self.depth -= 1;
            self.at += 1;
        }
        is_end
    }

    pub(super) fn close(&mut self) -> Result<()> {
        self.take_end()
            .then_some(())
            .ok_or_else(|| expected("fewer elements"))
    }

    /// Checks that the whole document was consumed.
    pub(super) fn finish(mut self) -> Result<()> {
        match self.peek() {
            0 => Ok(()),
            _ => Err(self.locate(&expected("fewer elements"))),
        }
    }

    pub(super) fn locate(&self, error: &Error) -> Error {
        Error::custom(format!("{error} at byte {}", self.at))
    }

    fn byte(&self) -> u8 {
        *self.text.as_bytes().get(self.at).unwrap_or(&0)
    }
}

pub(super) fn expected(what: &str) -> Error {
    Error::custom(format!("expected {what}"))
}
