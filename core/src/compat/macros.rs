/// Defines old names for items, deprecated and hidden from the documentation. Only the crates of
/// Tenure use this macro.
///
/// | entry | defines |
/// |---|---|
/// | `type Old = New;` | a type alias |
/// | `const OLD: Type = NEW;` | a constant |
/// | `use Old = path::New;` | a re-export, for which Rust gives no deprecation warning |
/// | `variant Old = New;` | a constant for a unit variant, which also works in patterns |
/// | `variant Old(Type) = New;` | a function that creates a tuple variant |
/// | `fn old(name: Type) -> Type = new;` | a function that calls the new one |
/// | `fn old(&self, name: Type) -> Type = new;` | a method that calls the new one |
#[doc(hidden)]
#[macro_export]
macro_rules! old_names {
    () => {};
    (@item $new:expr, $($item:tt)*) => {
        #[deprecated = concat!("use `", $new, "`")]
        #[doc(hidden)]
        $($item)*
    };
    (@method [$($qualifier:tt)?] $old:ident($receiver:ty $(, $name:ident: $type:ty)*) [$($output:ty)?] $new:ident) => {
        $crate::old_names! { @item stringify!($new),
            #[inline]
            pub $($qualifier)? fn $old(self: $receiver $(, $name: $type)*) $(-> $output)? {
                self.$new($($name),*)
            }
        }
    };
    (type $old:ident $(<$parameter:tt>)? = $new:ty; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($new), pub type $old $(<$parameter>)? = $new; }
        $crate::old_names! { $($rest)* }
    };
    (const $old:ident: $type:ty = $new:expr; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($new), pub const $old: $type = $new; }
        $crate::old_names! { $($rest)* }
    };
    (use $old:ident = $($new:ident)::+; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($($new)::+), pub use $($new)::+ as $old; }
        $crate::old_names! { $($rest)* }
    };
    (variant $old:ident = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($new),
            #[allow(non_upper_case_globals)]
            pub const $old: Self = Self::$new;
        }
        $crate::old_names! { $($rest)* }
    };
    (variant $old:ident($type:ty) = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($new),
            #[allow(non_snake_case)]
            #[inline]
            pub const fn $old(value: $type) -> Self {
                Self::$new(value)
            }
        }
        $crate::old_names! { $($rest)* }
    };
    (fn $old:ident(&mut self $($inputs:tt)*) $(-> $output:ty)? = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @method [] $old(&mut Self $($inputs)*) [$($output)?] $new }
        $crate::old_names! { $($rest)* }
    };
    (fn $old:ident(&self $($inputs:tt)*) $(-> $output:ty)? = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @method [] $old(&Self $($inputs)*) [$($output)?] $new }
        $crate::old_names! { $($rest)* }
    };
    (fn $old:ident(self $($inputs:tt)*) -> $output:ty = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @method [] $old(Self $($inputs)*) [$output] $new }
        $crate::old_names! { $($rest)* }
    };
    (const fn $old:ident(&self) -> $output:ty = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @method [const] $old(&Self) [$output] $new }
        $crate::old_names! { $($rest)* }
    };
    (const fn $old:ident(self $($inputs:tt)*) -> $output:ty = $new:ident; $($rest:tt)*) => {
        $crate::old_names! { @method [const] $old(Self $($inputs)*) [$output] $new }
        $crate::old_names! { $($rest)* }
    };
    (fn $old:ident $(<$lifetime:lifetime>)? ($($name:ident: $type:ty),*) -> $output:ty = $new:path; $($rest:tt)*) => {
        $crate::old_names! { @item stringify!($new),
            #[inline]
            pub fn $old $(<$lifetime>)? ($($name: $type),*) -> $output {
                $new($($name),*)
            }
        }
        $crate::old_names! { $($rest)* }
    };
}
