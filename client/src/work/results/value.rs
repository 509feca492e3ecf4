//! How results become bytes.

use std::borrow::Cow;

/// A result that [`once`](crate::Request::once) can store. With the feature `serde`, `Json` makes
/// any type one.
///
/// A result outlives a deployment, so a new version of your program has to read what the old one
/// has stored. **Give a new type a new name.** The bytes do not say their type, so another type can
/// read them as a wrong value: `Err("declined")` is the `String` `"-declined"`.
#[diagnostic::on_unimplemented(
    message = "`once` cannot store a `{Self}`",
    note = "wrap it in `tenure::once::Json` (feature `serde`), or implement `tenure::once::Value`"
)]
pub trait Value: Sized {
    /// Returns the bytes to store. With `None`, the store keeps only that the work is done, and
    /// later callers get [`NoResult::NotKept`](crate::once::NoResult::NotKept).
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>>;

    /// Restores a value. Returns `None` if the bytes do not fit.
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

/// Stores only that the work is done.
impl Value for () {
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
        Some(Cow::Borrowed(&[]))
    }

    fn from_bytes(_: &[u8]) -> Option<()> {
        Some(())
    }
}

impl Value for Vec<u8> {
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
        Some(self.into())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(bytes.into())
    }
}

/// Implements [`Value`] for types that are stored as their text.
macro_rules! as_text {
    ($($type:ty)*) => { $(
        impl Value for $type {
            fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
                Some(self.to_string().into_bytes().into())
            }

            fn from_bytes(bytes: &[u8]) -> Option<$type> {
                std::str::from_utf8(bytes).ok()?.parse().ok()
            }
        }
    )* };
}

as_text! { String bool char f32 f64 i8 i16 i32 i64 i128 isize u8 u16 u32 u64 u128 usize }

/// Stores a refusal too: `Ok(Err(reason))` is remembered, while `Err(error)` lets the work run
/// again.
impl<T: Value, R: Value> Value for Result<T, R> {
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
        let (tag, bytes) = match self {
            Ok(value) => (b"+", value.to_bytes()?),
            Err(refusal) => (b"-", refusal.to_bytes()?),
        };
        Some([tag, &*bytes].concat().into())
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes.split_first()? {
            (b'+', value) => T::from_bytes(value).map(Ok),
            (b'-', refusal) => R::from_bytes(refusal).map(Err),
            _ => None,
        }
    }
}

/// Stores a result as JSON. Dereferences to the result. Needs the feature `serde`.
#[cfg(feature = "serde")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Json<T>(pub T);

#[cfg(feature = "serde")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Value for Json<T> {
    fn to_bytes(&self) -> Option<Cow<'_, [u8]>> {
        serde_json::to_vec(&self.0).ok().map(Cow::Owned)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Json<T>> {
        // The error is dropped, because it can quote the result.
        serde_json::from_slice(bytes).ok().map(Json)
    }
}

#[cfg(feature = "serde")]
impl<T> std::ops::Deref for Json<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_replays<T: Value + PartialEq + std::fmt::Debug>(value: T) {
        let bytes = value.to_bytes().unwrap().into_owned();
        assert_eq!(T::from_bytes(&bytes), Some(value));
    }

    #[test]
    fn prices_and_refusals_replay_as_they_were() {
        for price in (1..=1_000).map(|cents| f64::from(cents) / 100.0 * 1.19) {
            assert_replays(price);
            #[cfg(feature = "serde")]
            assert_replays(Json(price));
        }
        assert_replays(Ok::<u16, String>(7));
        assert_replays(Err::<u16, String>("7".into()));
    }
}
