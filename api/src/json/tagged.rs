//! Reads an enum whose variant is named by one of its fields.

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeSeed, EnumAccess, Error as _, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Error, Map, Result, Value};

use super::cursor::Cursor;

/// The tag and the other fields of an enum that derives [`super::DeserializeTagged`].
pub struct Tagged<'a, 'de> {
    name: &'a str,
    fields: &'a mut Cursor<'de>,
}

impl Tagged<'_, '_> {
    /// Buffers an object, because `tag` can be any of its fields, and passes it to `variant`.
    pub fn read<'de, D: Deserializer<'de>, T>(
        input: D,
        tag: &'static str,
        variant: fn(Tagged<'_, '_>) -> Result<T>,
    ) -> std::result::Result<T, D::Error> {
        let mut fields = Map::deserialize(input)?;
        let Some(Value::String(name)) = &fields.remove(tag) else {
            return Err(D::Error::missing_field(tag));
        };
        let json = serde_json::to_vec(&fields).map_err(D::Error::custom)?;
        let fields = &mut Cursor::new(&json).map_err(D::Error::custom)?;
        variant(Tagged { name, fields }).map_err(D::Error::custom)
    }
}

impl<'de> EnumAccess<'de> for Tagged<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self)> {
        Ok((seed.deserialize(StrDeserializer::new(self.name))?, self))
    }
}

impl<'de> VariantAccess<'de> for Tagged<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value> {
        seed.deserialize(self.fields)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.fields.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        self.fields.deserialize_map(visitor)
    }
}
