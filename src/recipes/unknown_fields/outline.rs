//! Records which Rust type writes each object of a value's JSON.

use std::any::type_name;
use std::collections::{HashMap, HashSet};
use std::convert::identity;
use std::fmt::Error;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::Serialize;
use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// The most variants of an enum that only their tags tell apart. With more, those strings are data.
const MAX_TAGS: usize = 16;

/// The type that writes an object.
#[derive(Default)]
pub(super) struct Writer {
    /// Identifies the type, and its variant.
    pub(super) id: u64,
    /// Whether it is a struct. Serde writes a struct with `flatten` as a map.
    pub(super) is_struct: bool,
    /// The fields that it has reported as skipped, as a derived struct does for `skip_serializing_if`.
    skipped: Vec<&'static str>,
}

impl Writer {
    /// Whether it may have left out the field `name`, or any field, because of its value. A map does not report that.
    pub(super) fn may_have_skipped(&self, name: Option<&str>) -> bool {
        !self.is_struct || self.skipped.iter().any(|key| name.is_none_or(|name| name == *key))
    }
}

/// A tree with the structure of a value's JSON.
#[derive(Default)]
pub(super) struct Outline {
    pub(super) writer: Writer,
    /// A hash of this string, or of the members of the type `str`, as which serde writes the tag of an enum.
    tag: u64,
    /// The elements or members, in the order in which they are written.
    pub(super) children: Vec<Outline>,
}

impl Outline {
    /// Returns the outline of `value`. It is empty if `value` has no JSON form.
    pub(super) fn of<T: Serialize>(value: &T) -> Self {
        let mut outline = Outline::record(value);
        let mut tags: HashMap<u64, HashSet<u64>> = HashMap::new();
        outline.visit(&mut |it| _ = tags.entry(it.writer.id).or_default().insert(it.tag));
        outline.visit(&mut |it| {
            if tags.get(&it.writer.id).is_some_and(|tags| tags.len() <= MAX_TAGS) {
                it.writer.id ^= it.tag;
            }
        });
        outline
    }

    fn record<T: Serialize + ?Sized>(value: &T) -> Self {
        value.serialize(Recorder::new(type_name::<T>())).unwrap_or_default()
    }

    fn visit(&mut self, visitor: &mut dyn FnMut(&mut Outline)) {
        visitor(self);
        self.children.iter_mut().for_each(|child| child.visit(visitor));
    }

    /// Returns the object whose only member is named after the variant of this value.
    fn in_variant(self) -> Self {
        Outline { children: vec![self], ..Outline::default() }
    }
}

/// The serializer of one value.
struct Recorder {
    id: DefaultHasher,
    tag: DefaultHasher,
    outline: Outline,
}

impl Recorder {
    fn new(name: &'static str) -> Self {
        let recorder = Recorder {
            id: DefaultHasher::new(),
            tag: DefaultHasher::new(),
            outline: Outline::default(),
        };
        recorder.with(name)
    }

    fn with(mut self, part_of_id: impl Hash) -> Self {
        part_of_id.hash(&mut self.id);
        self
    }

    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let child = Outline::record(value);
        if type_name::<T>() == type_name::<str>() {
            child.tag.hash(&mut self.tag);
        }
        self.outline.children.push(child);
        Ok(())
    }

    fn finish(mut self) -> Outline {
        self.outline.writer.id = self.id.finish();
        self.outline.tag = self.tag.finish();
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

    fn serialize_str(mut self, text: &str) -> Result<Outline, Error> {
        text.hash(&mut self.tag);
        Ok(Outline { tag: self.tag.finish(), ..Outline::default() })
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Outline, Error> {
        Ok(Outline::record(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Outline, Error> {
        Ok(Outline::record(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        value: &T,
    ) -> Result<Outline, Error> {
        Ok(Outline::record(value).in_variant())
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
        self.outline.writer.is_struct = true;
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
                self.outline.writer.skipped.push(key);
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
