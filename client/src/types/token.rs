//! [`OwnerToken`], the token with which another process can release a lock.

use std::fmt;

/// The token that identifies the holder of a lock.
///
/// [`Held::token`](crate::Held::token) returns this token. Any process that knows this token can
/// release the lock with [`Locks::release_by_token`](crate::Locks::release_by_token).
///
/// The token is a secret, so `Debug` does not show it. Pass the token only to programs that are
/// allowed to release the lock.
///
/// ```
/// # use tenure_client as tenure;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// use tenure::OwnerToken;
///
/// # let locks = tenure_tokio::memory();
/// let lock = locks.acquire("report").await?;
/// let text = lock.token().expect("the lock is held").as_str().to_owned();
/// // In another process:
/// let token = OwnerToken::new(text).expect("the text is a token");
/// let removed = locks.release_by_token("report", &token).await?;
/// assert!(removed.is_some());
/// // The holder learns of the loss a moment later.
/// lock.lost().await;
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct OwnerToken(Box<str>);

/// The maximum length of a token in bytes.
const MAX_TOKEN_LENGTH: usize = 256;

impl OwnerToken {
    /// Parses a string that [`as_str`](OwnerToken::as_str) returned. Returns `None` if the text
    /// does not look like a token.
    pub fn new(text: impl Into<Box<str>>) -> Option<OwnerToken> {
        let text = text.into();
        let is_token = text.starts_with("tn1:") && text.len() <= MAX_TOKEN_LENGTH;
        is_token.then_some(OwnerToken(text))
    }

    pub(crate) fn from_bytes(token: &[u8]) -> Option<OwnerToken> {
        OwnerToken::new(std::str::from_utf8(token).ok()?)
    }

    /// Returns the token as text: ASCII characters without spaces.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for OwnerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnerToken(..)")
    }
}
