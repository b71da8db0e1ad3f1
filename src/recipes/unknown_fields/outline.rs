//! Records which Rust type writes each object of a value's JSON.

use std::any::type_name;
use std::convert::identity;
use std::fmt::Error;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::panic::Location;

use serde::Serialize;
use serde::ser::{
    SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// The type that writes a value.
#[derive(Default)]
pub(super) struct Writer {
    /// Identifies the type of an object, and its variant.
    pub(super) id: u64,
    /// Identifies the variant by its tag, which only decoding tells from data.
    pub(super) tag: u64,
    /// The name of the type that an object or an array has for this value.
    pub(super) name: &'static str,
    /// Whether it is a struct. Serde writes a struct with `flatten` as a map.
    pub(super) is_struct: bool,
    pub(super) form: Form,
    /// The fields that it has reported as skipped, as a derived struct does for `skip_serializing_if`.
    pub(super) skipped: Vec<&'static str>,
    /// Whether it is a struct with a derived serializer. Others need not report what they skip.
    is_derived: bool,
}

/// What a value looks like to a serializer.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Form {
    /// A struct, with or without `flatten`.
    Struct,
    /// The content of an option.
    Option,
    Map,
    /// A variant, an array or a scalar.
    #[default]
    Other,
}

/// Why a type has not written a field, by its own report.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Omission {
    /// It would write another value.
    Conditional,
    /// The field is none of those that it writes or skips.
    Permanent,
    Unreported,
}

impl Writer {
    /// Returns why it has not written the stored field `key`. `name` is the field that it reads from that key, if known.
    pub(super) fn omission(&self, key: &str, name: Option<&str>) -> Omission {
        if self.skipped.contains(&name.unwrap_or(key)) {
            Omission::Conditional
        } else if self.is_derived && (name.is_some() || self.skipped.is_empty()) {
            Omission::Permanent
        } else {
            Omission::Unreported
        }
    }

    pub(super) fn is_str(&self) -> bool {
        self.name == type_name::<str>()
    }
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
        Outline { children: vec![self], ..Outline::default() }
    }

    fn in_option(mut self) -> Self {
        self.writer.form = Form::Option;
        self
    }
}

/// The serializer of one value.
#[derive(Default)]
struct Recorder {
    id: DefaultHasher,
    /// The code that has last written to a struct. All calls of a derived serializer have the place of the `derive`.
    caller: Option<&'static Location<'static>>,
    /// The name of a struct, which is also its tag if it has one.
    name: &'static str,
    /// Whether a struct has begun with the tag of an enum.
    is_variant: bool,
    outline: Outline,
}

impl Recorder {
    fn new(name: &'static str) -> Self {
        Recorder::default().with(name)
    }

    fn with(mut self, part_of_id: impl Hash) -> Self {
        part_of_id.hash(&mut self.id);
        self
    }

    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let mut child = Outline::of(value);
        child.writer.name = type_name::<T>();
        self.outline.children.push(child);
        Ok(())
    }

    /// Whether `value`, the first field of a derived struct, is the tag of an enum. `caller` has written it.
    fn is_variant_tag<T: Serialize + ?Sized>(&self, value: &T, caller: &Location<'_>) -> bool {
        if type_name::<T>() != type_name::<str>() {
            return type_name::<T>().ends_with("::AdjacentlyTaggedEnumVariant");
        }
        // Serde itself adds the tag to the content of a newtype variant, which may have the name of that variant.
        self.caller != Some(caller) || serde_json::to_value(value).is_ok_and(|tag| tag != self.name)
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
        serialize_str(&str);
        serialize_bytes(&[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Outline, Error> {
        Ok(Outline::of(value).in_option())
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

    fn serialize_map(mut self, length: Option<usize>) -> Result<Self, Error> {
        // A map knows its length.
        self.outline.writer.form = if length.is_some() { Form::Map } else { Form::Struct };
        Ok(self)
    }

    #[track_caller]
    fn serialize_struct(mut self, name: &'static str, _: usize) -> Result<Self, Error> {
        self.outline.writer.is_struct = true;
        self.name = name;
        self.caller = Some(Location::caller());
        Ok(self.with(name))
    }

    #[track_caller]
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

            #[track_caller]
            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                key: &'static str,
                value: &T,
            ) -> Result<(), Error> {
                key.hash(&mut self.id);
                if self.outline.children.is_empty() {
                    self.is_variant = self.is_variant_tag(value, Location::caller());
                }
                self.caller = Some(Location::caller());
                self.add(value)
            }

            #[track_caller]
            fn skip_field(&mut self, key: &'static str) -> Result<(), Error> {
                key.hash(&mut self.id);
                self.caller = Some(Location::caller());
                self.outline.writer.skipped.push(key);
                Ok(())
            }

            #[track_caller]
            fn end(mut self) -> Result<Outline, Error> {
                let writer = &mut self.outline.writer;
                writer.is_derived = self.caller == Some(Location::caller());
                writer.form = if writer.is_derived && self.is_variant { Form::Other } else { Form::Struct };
                Ok($finish(self.finish()))
            }
        }
    )*};
}

structs! {
    SerializeStruct, identity;
    SerializeStructVariant, Outline::in_variant;
}
