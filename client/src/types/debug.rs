//! A macro for `Debug` implementations that print only the name of the type.

macro_rules! opaque_debug {
    ($($name:ident)*) => { $(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )* };
}

pub(crate) use opaque_debug;
