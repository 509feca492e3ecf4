//! The record beside a lock: its format, and how it is read and written.

pub(crate) mod attempt;
pub(crate) mod keep;
pub(crate) mod late;
pub(crate) mod record;
pub(crate) mod stored;
pub(crate) mod value;
pub(crate) mod write;
