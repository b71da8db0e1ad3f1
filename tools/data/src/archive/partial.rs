//! Which errors make a backup partial.

use zkcells::{Error, ErrorKind};

/// Whether the other roots are still read after this error of one root.
pub fn makes_partial(err: &Error) -> bool {
    err.is_unavailable() || err.kind() == ErrorKind::NoAuth || is_misconfigured_cell(err)
}

/// Whether `err` shows that the configuration does not lead to the nodes of its cell. Other cells may work.
pub fn is_misconfigured_cell(err: &Error) -> bool {
    matches!(err.kind(), ErrorKind::NoCellRoot | ErrorKind::UnknownCell | ErrorKind::Config)
}
