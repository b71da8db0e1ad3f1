//! Records which Rust type writes each object of a value's JSON, and which fields it leaves out.

use std::any::type_name;
use std::convert::identity;
use std::fmt::Error;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::Serialize;
use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// The type that writes an object.
#[derive(Default)]
pub(super) struct Writer {
    /// Identifies the type, and its variant.
    pub(super) id: u64,
    /// The fields that `skip_serializing_if` has left out. `None` for a map, as which serde also writes a struct with
    /// `flatten`.
    pub(super) skipped: Option<Vec<&'static str>>,
}

/// A tree with the structure of a value's JSON.
#[derive(Default)]
pub(super) struct Outline {
    pub(super) writer: Writer,
    /// The elements or members, in the order in which they are written.
    pub(super) children: Vec<Outline>,
}

impl Outline {
    /// Returns the outline of `value`. It is empty if `value` has no JSON form.
    pub(super) fn of<T: Serialize + ?Sized>(value: &T) -> Self {
        value.serialize(Recorder::new(type_name::<T>())).unwrap_or_default()
    }

    /// Returns the object whose only member is named after the variant of this value.
    fn in_variant(self) -> Self {
        Outline { writer: Writer::default(), children: vec![self] }
    }
}

/// The serializer of one value.
struct Recorder {
    id: DefaultHasher,
    /// Whether the value is a string literal, which is how serde writes the tag of an enum.
    is_tag: bool,
    outline: Outline,
}

impl Recorder {
    fn new(name: &'static str) -> Self {
        let recorder = Recorder {
            id: DefaultHasher::new(),
            is_tag: name == type_name::<str>(),
            outline: Outline::default(),
        };
        recorder.with(name)
    }

    fn with(mut self, part_of_id: impl Hash) -> Self {
        part_of_id.hash(&mut self.id);
        self
    }

    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let child = Outline::of(value);
        if type_name::<T>() == type_name::<str>() {
            child.writer.id.hash(&mut self.id);
        }
        self.outline.children.push(child);
        Ok(())
    }

    fn finish(mut self) -> Outline {
        self.outline.writer.id = self.id.finish();
        self.outline
    }
}

/// Implements the methods for values without children.
macro_rules! scalars {
    ($($method:ident($($argument:ty),*);)*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Outline, Error> {
            Ok(Outline::default())
        }
    )*};
}

impl Serializer for Recorder {
    type Ok = Outline;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    scalars! {
        serialize_bool(bool);
        serialize_i8(i8);
        serialize_i16(i16);
        serialize_i32(i32);
        serialize_i64(i64);
        serialize_i128(i128);
        serialize_u8(u8);
        serialize_u16(u16);
        serialize_u32(u32);
        serialize_u64(u64);
        serialize_u128(u128);
        serialize_f32(f32);
        serialize_f64(f64);
        serialize_char(char);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    fn serialize_str(self, text: &str) -> Result<Outline, Error> {
        Ok(if self.is_tag { self.with(text).finish() } else { Outline::default() })
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Outline, Error> {
        Ok(Outline::of(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Outline, Error> {
        Ok(Outline::of(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<Outline, Error> {
        Ok(Outline::of(value).in_variant())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(mut self, name: &'static str, _: usize) -> Result<Self, Error> {
        self.outline.writer.skipped = Some(Vec::new());
        Ok(self.with(name))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Self, Error> {
        self.with(variant).serialize_struct(name, length)
    }
}

/// Implements the traits for arrays and maps. `$finish` adds the object around a variant.
macro_rules! collections {
    ($($name:ident, $method:ident, $finish:expr, { $($more:tt)* })*) => {$(
        impl $name for Recorder {
            type Ok = Outline;
            type Error = Error;

            $($more)*

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.add(value)
            }

            fn end(self) -> Result<Outline, Error> {
                Ok($finish(self.finish()))
            }
        }
    )*};
}

collections! {
    SerializeSeq, serialize_element, identity, {}
    SerializeTuple, serialize_element, identity, {}
    SerializeTupleStruct, serialize_field, identity, {}
    SerializeTupleVariant, serialize_field, Outline::in_variant, {}
    SerializeMap, serialize_value, identity, {
        fn serialize_key<T: Serialize + ?Sized>(&mut self, _: &T) -> Result<(), Error> {
            Ok(())
        }
    }
}

/// Implements the traits for structs. Their keys tell the variants of an untagged enum apart.
macro_rules! structs {
    ($($name:ident, $finish:expr;)*) => {$(
        impl $name for Recorder {
            type Ok = Outline;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                key.hash(&mut self.id);
                self.add(value)
            }

            fn skip_field(&mut self, key: &'static str) -> Result<(), Error> {
                key.hash(&mut self.id);
                self.outline.writer.skipped.get_or_insert_default().push(key);
                Ok(())
            }

            fn end(self) -> Result<Outline, Error> {
                Ok($finish(self.finish()))
            }
        }
    )*};
}

structs! {
    SerializeStruct, identity;
    SerializeStructVariant, Outline::in_variant;
}
