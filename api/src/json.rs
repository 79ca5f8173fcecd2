//! Reads JSON that our own programs wrote: stored state, peer messages and replies.
//!
//! `serde_json` compiles parts of its parser into the deserializer of every type, and compiles each
//! struct a second time for the array form. Here `serde_json` checks the syntax first, so a type
//! needs only calls to a non-generic cursor, and a struct must be an object. Requests use
//! `serde_json` directly, for its error messages. This module is not a stable interface.

mod cursor;
mod tagged;

use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Result};

use self::cursor::Cursor;
pub use self::tagged::Tagged;
pub use api_derive::DeserializeTagged;

/// Like [`serde_json::from_slice`], but without 128-bit integers, byte strings and raw values.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    let mut cursor = Cursor::new(json)?;
    let value = T::deserialize(&mut cursor).map_err(|error| cursor.locate(&error))?;
    cursor.finish()?;
    Ok(value)
}

macro_rules! forward {
    ($target:ident: $($method:ident($($unused:ty),*))+) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value> {
            self.$target(visitor)
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Cursor<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.peek() {
            b'{' => self.deserialize_map(visitor),
            b'[' => self.deserialize_seq(visitor),
            b'"' => self.deserialize_str(visitor),
            b'n' => self.deserialize_ignored_any(visitor),
            b't' | b'f' => visitor.visit_bool(self.token() == "true"),
            _ => self.deserialize_f64(visitor),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.number()?.deserialize_any(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_str(self.string()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.take_null() {
            true => visitor.visit_none(),
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.open(b'[')?;
        let value = visitor.visit_seq(&mut *self)?;
        self.close()?;
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // The visitor's last request for a key closes the object.
        self.open(b'{')?;
        visitor.visit_map(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        let has_content = self.open_variant()?;
        let value = visitor.visit_enum(Variant {
            cursor: self,
            has_content,
        })?;
        if has_content {
            self.close()?;
        }
        Ok(value)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.skip();
        visitor.visit_unit()
    }

    forward!(deserialize_f64: deserialize_f32()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64());
    forward!(deserialize_str: deserialize_char() deserialize_string() deserialize_identifier());
    forward!(deserialize_seq: deserialize_tuple(usize) deserialize_tuple_struct(&str, usize));
    forward!(deserialize_map: deserialize_struct(&str, &[&str]));
    forward_to_deserialize_any!(bool bytes byte_buf unit unit_struct);
}

impl<'de> SeqAccess<'de> for Cursor<'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.peek() == b']' {
            return Ok(None);
        }
        Ok(Some(seed.deserialize(self)?))
    }
}

impl<'de> MapAccess<'de> for Cursor<'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.take_end() {
            return Ok(None);
        }
        Ok(Some(seed.deserialize(self)?))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        seed.deserialize(self)
    }

    // The default would instantiate two more functions for each type.
    fn next_value<T: Deserialize<'de>>(&mut self) -> Result<T> {
        T::deserialize(self)
    }
}

/// An enum value: `"name"` or `{"name": content}`.
struct Variant<'a, 'de> {
    cursor: &'a mut Cursor<'de>,
    has_content: bool,
}

impl<'a, 'de> Variant<'a, 'de> {
    fn content(self) -> Result<&'a mut Cursor<'de>> {
        match self.has_content {
            true => Ok(self.cursor),
            false => Err(cursor::expected("a variant with content")),
        }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(&mut *self.cursor)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        match self.has_content {
            true => <()>::deserialize(self.cursor),
            false => Ok(()),
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.content()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.content()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        self.content()?.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests;
