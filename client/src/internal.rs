//! Items that only the crates of Tenure need. **Not for users.**
//!
//! This module is outside the compatibility promise: any release can change or remove its items.

use crate::url::DatabaseUrl;
pub use crate::url::tls_mode::TlsMode;

/// Returns how the URL asks to protect the connection.
pub fn tls_mode(url: &DatabaseUrl) -> TlsMode {
    TlsMode::of(&url.settings)
}
