//! A `Clone` implementation for large enums that is cheaper to compile than the derived one.

/// Declares an enum and implements `Clone` for it. A derived `Clone` is compiled again in every crate that uses it,
/// together with the `Clone` of every type that it contains. This implementation is compiled only once.
macro_rules! cloned_once {
    (
        $(#[$about:meta])*
        pub enum $name:ident {
            $($(#[$doc:meta])* $variant:ident $(($content:ty))? $({ $($(#[$field_doc:meta])* $field:ident: $type:ty,)+ })?,)+
        }
    ) => {
        $(#[$about])*
        pub enum $name {
            $($(#[$doc])* $variant $(($content))? $({ $($(#[$field_doc])* $field: $type,)+ })?,)+
        }

        impl Clone for $name {
            #[inline(never)]
            fn clone(&self) -> $name {
                match self {
                    $($name::$variant $((cloned_once!(@bind content $content)))? $({ $($field),+ })? => {
                        $name::$variant $((<$content>::clone(content)))? $({ $($field: $field.clone()),+ })?
                    })+
                }
            }
        }
    };
    (@bind $binding:ident $type:ty) => { $binding };
}
pub(crate) use cloned_once;
