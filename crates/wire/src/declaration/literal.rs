//! Lets our other crates build and destructure `#[non_exhaustive]` structs, with a compile error for a missing field.
//!
//! Messages that will get more fields are `#[non_exhaustive]`, so that programs which use the library keep compiling.
//! Our own crates must still build and read them, and should fail to compile when they forget a new field.
//! [`literal!`](crate::literal!) and [`destructure!`](crate::destructure!) do that.

/// A struct that has a *twin*: a struct with the same fields but without `#[non_exhaustive]`. `declare!` implements
/// this trait.
pub trait HasTwin {
    /// The twin struct. Its `build` method converts it to `Self`.
    type Twin;
}

/// The exhaustive twin of `T`. Unlike the associated type, this alias may begin a struct expression.
pub type Twin<T> = <T as HasTwin>::Twin;

/// Builds a `#[non_exhaustive]` struct from an ordinary struct expression: `literal!(Revision { number, spec })`.
///
/// With `..base` it works for any struct with public fields. The base is then evaluated before the fields.
#[macro_export]
macro_rules! literal {
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
    ($type:ident { $($field:ident $(: $value:expr)?,)+ ..$base:expr }) => {{
        let mut whole: $type = $base;
        $( whole.$field = $crate::literal!(@value $field $($value)?); )+
        whole
    }};
    ($type:ident { $($fields:tt)+ }) => {
        $crate::Twin::<$type> { $($fields)+ }.build()
    };
}

/// Binds some fields of a struct, and fails to compile unless all others are listed after `ignore`:
/// `destructure! { let Share { weight } = share; ignore limit }`.
#[macro_export]
macro_rules! destructure {
    (let $type:ident { $($field:ident),+ $(,)? } = $value:expr; $(ignore $($ignored:ident),+)?) => {
        // This closure is never called. It uses a struct expression instead of a pattern, because only then does the
        // compiler's error name the missing field.
        let _ = |all: $crate::Twin<$type>| $crate::Twin::<$type> {
            $( $field: all.$field, )+
            $($( $ignored: all.$ignored, )+)?
        };
        let $type { $($field,)+ .. } = $value;
    };
}
