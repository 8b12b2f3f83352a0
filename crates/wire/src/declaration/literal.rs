//! Struct expressions for `#[non_exhaustive]` structs of other crates.
//!
//! Messages that will get more fields are `#[non_exhaustive]`, so that programs which use the library keep compiling.
//! Our own crates must still build them, and should fail to compile when they forget a new field.
//! [`literal!`](crate::literal!) does that.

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
