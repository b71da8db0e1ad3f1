//! Renders protobuf node data as text, without generated code.
//!
//! The caller passes the known `Fields`. Unknown fields are shown by number, with a guessed type.

use super::MAX_UNPACKED;
use super::layout::hex;

/// How deep messages may be nested. Deeper ones are shown as bytes.
const MAX_DEPTH: usize = 12;

// A tag is the number of a field, followed by the bits of one of these wire types.
const WIRE_TYPE_BITS: u32 = 3;
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// The known fields of a message: number, name and type.
pub(super) type Fields = &'static [(u64, &'static str, Type)];

/// How the value of a field is shown.
#[derive(Clone, Copy, Debug)]
pub(super) enum Type {
    Number,
    /// A `float` or a `double`.
    Float,
    Text,
    Hex,
    /// The names of the values, indexed by their number.
    Enum(&'static [&'static str]),
    Message(Fields),
}

enum FieldValue<'a> {
    Varint(u64),
    Fixed(&'a [u8]),
    Bytes(&'a [u8]),
}

/// Returns one line per field. Returns `None` if `data` is not a message with these `fields`.
pub(super) fn text(data: &[u8], fields: Fields) -> Option<String> {
    // Some short texts are valid messages. Real messages start with a known field, or with field 1, whose tag
    // is a newline.
    let is_known = |(number, _)| fields.iter().any(|field| field.0 == number);
    if super::as_text(data).is_some()
        && !data.starts_with(b"\n")
        && !is_known(take_field(&mut &*data)?)
    {
        return None;
    }
    let mut text = String::new();
    write(&mut text, data, fields, 0).map(|()| text)
}

fn write(text: &mut String, mut data: &[u8], fields: Fields, depth: usize) -> Option<()> {
    let indent = "  ".repeat(depth);
    while !data.is_empty() {
        let (number, value) = take_field(&mut data)?;
        let (name, kind) = match fields.iter().find(|field| field.0 == number) {
            Some((_, name, kind)) => (name.to_string(), *kind),
            None => (number.to_string(), guess(&value, depth)),
        };
        let line = match (kind, value) {
            (Type::Number, FieldValue::Varint(number)) => {
                format!("{name}: {}", number.cast_signed())
            }
            (Type::Float, FieldValue::Fixed(bytes)) => match bytes.try_into() {
                Ok(float) => format!("{name}: {}", f32::from_le_bytes(float)),
                Err(_) => format!("{name}: {}", f64::from_le_bytes(bytes.try_into().ok()?)),
            },
            (Type::Enum(names), FieldValue::Varint(number)) => {
                match usize::try_from(number).ok().and_then(|index| names.get(index)) {
                    Some(value) => format!("{name}: {value}"),
                    None => format!("{name}: {number}"),
                }
            }
            (Type::Text, FieldValue::Bytes(bytes)) => {
                format!("{name}: {:?}", std::str::from_utf8(bytes).ok()?)
            }
            (Type::Hex, FieldValue::Bytes(bytes) | FieldValue::Fixed(bytes)) => {
                format!("{name}: <{}>", hex(bytes))
            }
            (Type::Message(fields), FieldValue::Bytes(bytes)) => {
                text.push_str(&format!("{indent}{name} {{\n"));
                write(text, bytes, fields, depth + 1)?;
                "}".into()
            }
            _ => return None,
        };
        text.extend([&indent, &line, "\n"]);
        if text.len() > MAX_UNPACKED {
            return None;
        }
    }
    Some(())
}

/// Chooses a type for an unknown field.
fn guess(value: &FieldValue<'_>, depth: usize) -> Type {
    let is_text = |bytes| std::str::from_utf8(bytes).is_ok_and(|it| !it.contains(char::is_control));
    match *value {
        FieldValue::Varint(_) => Type::Number,
        FieldValue::Bytes(bytes) if is_text(bytes) => Type::Text,
        FieldValue::Bytes(bytes) if depth < MAX_DEPTH && is_message(bytes) => Type::Message(&[]),
        FieldValue::Bytes(_) | FieldValue::Fixed(_) => Type::Hex,
    }
}

fn is_message(mut data: &[u8]) -> bool {
    while take_field(&mut data).is_some() {
        if data.is_empty() {
            return true;
        }
    }
    false
}

/// Takes the next field from `data`, and returns its number and value.
fn take_field<'a>(data: &mut &'a [u8]) -> Option<(u64, FieldValue<'a>)> {
    let tag = take_varint(data).filter(|tag| tag >> WIRE_TYPE_BITS > 0)?;
    let value = match tag & ((1 << WIRE_TYPE_BITS) - 1) {
        VARINT => FieldValue::Varint(take_varint(data)?),
        FIXED_64 => FieldValue::Fixed(data.split_off(..8)?),
        DELIMITED => FieldValue::Bytes(take_delimited(data)?),
        FIXED_32 => FieldValue::Fixed(data.split_off(..4)?),
        _ => return None,
    };
    Some((tag >> WIRE_TYPE_BITS, value))
}

/// Takes a length and that many bytes from `data`.
pub(super) fn take_delimited<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_varint(data)?).ok()?;
    data.split_off(..length)
}

/// Takes a number with 7 bits in each byte, lowest first. The top bit of a byte says that another follows.
fn take_varint(data: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = data.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
