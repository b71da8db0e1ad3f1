//! Records in requests and replies, and a macro for enums of records.

use bytes::{Bytes, BytesMut};

use super::error::WireError;
use super::jute::JuteRecord;
use crate::model::{self, Perms, Stat};

impl JuteRecord for Stat {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        Ok(Stat {
            czxid: JuteRecord::read(from)?,
            mzxid: JuteRecord::read(from)?,
            ctime: JuteRecord::read(from)?,
            mtime: JuteRecord::read(from)?,
            version: JuteRecord::read(from)?,
            cversion: JuteRecord::read(from)?,
            aversion: JuteRecord::read(from)?,
            ephemeral_owner: JuteRecord::read(from)?,
            data_length: JuteRecord::read(from)?,
            num_children: JuteRecord::read(from)?,
            pzxid: JuteRecord::read(from)?,
        })
    }

    fn write(&self, to: &mut BytesMut) {
        self.czxid.write(to);
        self.mzxid.write(to);
        self.ctime.write(to);
        self.mtime.write(to);
        self.version.write(to);
        self.cversion.write(to);
        self.aversion.write(to);
        self.ephemeral_owner.write(to);
        self.data_length.write(to);
        self.num_children.write(to);
        self.pzxid.write(to);
    }
}

/// An ACL entry as on the wire, unknown permissions included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl {
    /// The permissions as bits.
    pub perms: i32,
    /// The scheme.
    pub scheme: String,
    /// The identity, in the format of the scheme.
    pub id: String,
}

impl From<model::Acl> for Acl {
    fn from(acl: model::Acl) -> Self {
        Acl { perms: acl.perms.bits().cast_signed(), scheme: acl.scheme, id: acl.id }
    }
}

impl From<Acl> for model::Acl {
    fn from(acl: Acl) -> Self {
        model::Acl::new(Perms::from_bits(acl.perms.cast_unsigned()), acl.scheme, acl.id)
    }
}

impl JuteRecord for Acl {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        let (perms, scheme) = (JuteRecord::read(from)?, JuteRecord::read(from)?);
        // Kazoo sends an empty identity as null.
        Ok(Acl { perms, scheme, id: Option::read(from)?.unwrap_or_default() })
    }

    fn write(&self, to: &mut BytesMut) {
        self.perms.write(to);
        self.scheme.write(to);
        self.id.write(to);
    }
}

/// An identity of a session, as `whoAmI` returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientInfo {
    /// The scheme.
    pub scheme: String,
    /// The user; null for some schemes.
    pub user: Option<String>,
}

impl JuteRecord for ClientInfo {
    fn read(from: &mut Bytes) -> Result<Self, WireError> {
        Ok(ClientInfo { scheme: JuteRecord::read(from)?, user: JuteRecord::read(from)? })
    }

    fn write(&self, to: &mut BytesMut) {
        self.scheme.write(to);
        self.user.write(to);
    }
}

/// An enum with one variant per operation, named as in [`OpCode`](super::OpCode), whose fields are
/// on the wire in the order in which they are written down.
macro_rules! records {
    (
        $(#[$doc:meta])*
        pub enum $enum:ident {
            $($(#[$variant_doc:meta])* $variant:ident {
                $($(#[$field_doc:meta])* $field:ident: $type:ty,)*
            },)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $enum {
            $($(#[$variant_doc])* $variant { $($(#[$field_doc])* $field: $type,)* },)*
        }

        impl $enum {
            /// The operation to which it belongs.
            pub fn op(&self) -> $crate::wire::OpCode {
                match self {
                    $($enum::$variant { .. } => $crate::wire::OpCode::$variant,)*
                }
            }

            /// Decodes the fields of `op`.
            fn read_fields(
                op: $crate::wire::OpCode,
                from: &mut ::bytes::Bytes,
            ) -> Result<Self, $crate::wire::WireError> {
                // Some records have no fields, some enums no variant for an operation.
                #[allow(unreachable_patterns, unused_variables, reason = "made by a macro")]
                match op {
                    $($crate::wire::OpCode::$variant => Ok($enum::$variant {
                        $($field: $crate::wire::jute::JuteRecord::read(from)?,)*
                    }),)*
                    other => Err($crate::wire::WireError::OpCode(other.number())),
                }
            }

            fn write_fields(&self, to: &mut ::bytes::BytesMut) {
                #[allow(unused_variables, reason = "made by a macro")]
                match self {
                    $($enum::$variant { $($field,)* } => {
                        $($crate::wire::jute::JuteRecord::write($field, to);)*
                    })*
                }
            }
        }
    };
}

pub(super) use records;
