//! The macro [`declare`]: declares a message as a struct and names the JSON key of each field. It generates the code
//! that reads and writes the message.
//!
//! ```text
//! declare! {
//!     /// The answer to `LOAD`.
//!     #[derive(Clone, Debug)]
//!     pub struct LoadAnswer {
//!         /// Who answers.
//!         pub server_id: ServerId = "SERVER_ID",
//!         /// Left out where false.
//!         pub hot: bool = "HOT" as Sparse,
//!     }
//! }
//! ```
//!
//! - The type of a field is a [`Value`]. It describes the expected form, which error messages quote.
//! - A [`Codec`] decides how the whole field is read and written. The default is [`Plain`]: the field is required, or
//!   optional if its type is an [`Option`].
//! - An enum names the field that selects the variant, and the possible words:
//!   `pub enum Action by "ACTION" of "GO or STAY" {...}`. Each variant has its word:
//!   `Go { to: Address = "TO" } = "GO"`, `Stay = "STAY"`, or, with the fields of a struct, `Go(order: Order) = "GO"`.
//!   A flag can make a second word of one variant: `Go { fast: bool = ... } = "GO" or "RUN" if fast`.
//! - [`headed`] is for messages with common fields between the selector and those of the variant, and [`words`] for
//!   enums that are the value of a field. After `else`, these may name the variant for all unknown words.
//! - Fields are written in the order of the struct and read in any order. Unknown fields are ignored.
//! - The doc comments of fields and words appear in `/openapi.json`: see [`Schema`].

use std::borrow::Cow;

use serde_json::value::RawValue;

use super::parts::{Fault, Parts, string};
use super::schema::{Field, Schema};
use crate::encode::Object;
use crate::{MAX_LINE_BYTES, MAX_QUOTE, is_valid_name, quote};

/// A type that can be the value of a field.
pub(crate) trait Value: Sized {
    /// The expected form, as error messages name it.
    const FORM: &'static str;
    /// The possible values.
    const SCHEMA: Schema = Schema::Unknown;

    /// Reads a value from JSON that is not `null`. `None` if the JSON is not a valid value.
    fn read_json(json: &str) -> Option<Self>;

    /// Appends the value as JSON.
    fn write_json(&self, out: &mut Vec<u8>);
}

/// A struct or enum whose fields are declared.
pub(crate) trait Declared: Sized {
    /// The JSON keys of the fields.
    const KEYS: &'static [&'static str];
    /// The description of the fields.
    const FIELDS: &'static [Field] = &[super::schema::field("", Schema::Unknown, "")];

    /// Reads the fields from a JSON object, which may have others.
    fn read(parts: &Parts<'_>) -> Result<Self, Fault>;

    /// Like [`Declared::read`]. `None` if the object is another message: if it has neither the field that selects the
    /// variant of an enum nor any other field of the enum.
    fn maybe(parts: &Parts<'_>) -> Result<Option<Self>, Fault> {
        Self::read(parts).map(Some)
    }

    /// Appends the fields to a JSON object.
    fn write<'o>(&self, object: Object<'o>) -> Object<'o>;
}

/// An enum that [`declare`] has declared. Each variant has a word.
pub(crate) trait Choice: Sized {
    /// The field that has the word, the selector.
    const BY: &'static str;
    /// The possible words, as error messages list them.
    const WORDS: &'static str;
    /// The JSON keys of the selector and of the fields of all variants.
    const KEYS: &'static [&'static str];

    /// Reads the fields of the variant with this word. `None` if there is no such variant.
    fn of(word: &str, parts: &Parts<'_>) -> Result<Option<Self>, Fault>;

    /// Appends the fields of the variant, but not the selector.
    fn write_fields<'o>(&self, object: Object<'o>) -> Object<'o>;
}

/// How a field of type `T` is read and written.
pub(crate) trait Codec<T> {
    /// The possible values, and whether the field is required.
    const SCHEMA: Schema = Schema::Unknown;

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault>;
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o>;
}

macro_rules! declare {
    (@codec) => { $crate::declaration::declare::Plain };
    (@codec $codec:ty) => { $codec };
    (@field $key:literal, $type:ty, [$($codec:ty)?], $($doc:literal)*) => {
        field($key, <$crate::declaration::declare::declare!(@codec $($codec)?) as Codec<$type>>::SCHEMA, concat!($($doc),*))
    };
    ($(
        $(#[$meta:meta])*
        pub struct $name:ident {
            $( $(#[doc = $doc:literal])* $(#[doc($hidden:ident)])?
            pub $field:ident: $type:ty = $key:literal $(| $also:literal)* $(as $codec:ty)? ),+ $(,)?
        }
    )+) => {$(
        $(#[$meta])*
        pub struct $name {
            $( $(#[doc = $doc])* $(#[doc($hidden)])? pub $field: $type ),+
        }

        const _: () = {
            use $crate::declaration::declare::{Codec, Declared, Value};
            use $crate::encode::Object;
            use $crate::declaration::parts::{Fault, Parts};
            use $crate::declaration::schema::{Field, Schema, field};

            #[allow(missing_docs, dead_code, unreachable_pub, reason = "only `literal!` names the twin")]
            pub struct Twin {
                $( pub $field: $type ),+
            }

            #[allow(dead_code, unreachable_pub, reason = "structs that only this crate builds need no twin")]
            impl Twin {
                #[doc(hidden)]
                #[inline]
                pub fn build(self) -> $name {
                    $name { $( $field: self.$field ),+ }
                }
            }

            #[doc(hidden)]
            impl $crate::HasTwin for $name {
                type Twin = Twin;
            }

            impl Declared for $name {
                const KEYS: &'static [&'static str] = &[$($key, $($also,)*)+];
                const FIELDS: &'static [Field] =
                    &[$( $crate::declaration::declare::declare!(@field $key, $type, [$($codec)?], $($doc)*) ),+];

                fn read(parts: &Parts<'_>) -> Result<$name, Fault> {
                    Ok($name {
                        $( $field: <$crate::declaration::declare::declare!(@codec $($codec)?) as Codec<$type>>::read(
                            parts, $key,
                        )? ),+
                    })
                }

                #[inline]
                fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
                    $(
                        let object = <$crate::declaration::declare::declare!(@codec $($codec)?) as Codec<$type>>::write(
                            &self.$field, $key, object,
                        );
                    )+
                    object
                }
            }

            impl Value for $name {
                const FORM: &'static str = "an object";
                const SCHEMA: Schema = Schema::Object(<$name as Declared>::FIELDS);

                fn read_json(json: &str) -> Option<$name> {
                    <$name as Declared>::read(&Parts::read(json).ok()?).ok()
                }

                fn write_json(&self, out: &mut Vec<u8>) {
                    Declared::write(self, Object::begin(out)).close();
                }
            }
        };
    )+};
    (
        $(#[$meta:meta])*
        pub enum $name:ident by $by:literal of $words:literal {$(
            $(#[doc = $doc:literal])*
            $variant:ident $(($inner:ident: $type:ty))?
            $({$( $(#[doc = $field_doc:literal])*
            $field:ident: $field_type:ty = $key:literal $(as $codec:ty)? ),+ $(,)?})?
            = $word:literal $(or $other:literal if $flag:ident)?
        ),+ $(,)?}
    ) => {
        $(#[$meta])*
        pub enum $name {$(
            $(#[doc = $doc])*
            $variant $(($type))? $({ $( $(#[doc = $field_doc])* $field: $field_type ),+ })?
        ),+}

        impl $name {
            /// The word on the wire.
            pub const fn word(&self) -> &'static str {
                match self { $(
                    $( $name::$variant { $flag: true, .. } => $other, )?
                    $name::$variant { .. } => $word
                ),+ }
            }
        }

        const _: () = {
            #[allow(unused_imports, reason = "only variants with fields of their own use `Codec`")]
            use $crate::declaration::declare::{Choice, Codec, Declared, chosen, variant};
            use $crate::encode::Object;
            use $crate::declaration::parts::{Fault, Parts};
            use $crate::declaration::schema::{Field, Schema, field};

            impl Choice for $name {
                const BY: &'static str = $by;
                const WORDS: &'static str = $words;
                const KEYS: &'static [&'static str] = &[$by, $($($($key,)+)?)+];

                fn of(word: &str, parts: &Parts<'_>) -> Result<Option<$name>, Fault> {
                    Ok(Some(match word {
                        $( $word $(| $other)? => $name::$variant
                            $((<$type as Declared>::read(parts)?))?
                            $({ $(
                                $field: <$crate::declaration::declare::declare!(@codec $($codec)?) as Codec<$field_type>>::read(
                                    parts, $key,
                                )?
                            ),+ })?, )+
                        _ => return Ok(None),
                    }))
                }

                fn write_fields<'o>(&self, object: Object<'o>) -> Object<'o> {
                    match self {
                        $( $name::$variant $(($inner))? $({ $($field),+ })? => {
                            $( let object = Declared::write($inner, object); )?
                            $($(
                                let object = <$crate::declaration::declare::declare!(@codec $($codec)?) as Codec<$field_type>>::write(
                                    $field, $key, object,
                                );
                            )+)?
                            object
                        } ),+
                    }
                }
            }

            impl Declared for $name {
                const KEYS: &'static [&'static str] = <$name as Choice>::KEYS;
                const FIELDS: &'static [Field] = &[field("", Schema::Variants(&[$(
                    field($word, Schema::Flat(&[
                        field($by, Schema::Either(&[Schema::Word($word), $(Schema::Word($other))?]), ""),
                        $( field("", Schema::Flat(<$type as Declared>::FIELDS), ""), )?
                        $($( $crate::declaration::declare::declare!(@field $key, $field_type, [$($codec)?], $($field_doc)*) ),+)?
                    ]), concat!($($doc),*))
                ),+]), "")];

                fn read(parts: &Parts<'_>) -> Result<$name, Fault> {
                    let missing = || parts.missing($by, concat!("one of ", $words));
                    <$name as Declared>::maybe(parts)?.ok_or_else(missing)
                }

                fn maybe(parts: &Parts<'_>) -> Result<Option<$name>, Fault> {
                    let has_fields = || {
                        parts.has_any(<$name as Choice>::KEYS) $($(|| parts.has_any(<$type as Declared>::KEYS))?)+
                    };
                    chosen::<$name>(parts, has_fields)?.map(|word| variant(&word, parts)).transpose()
                }

                fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
                    self.write_fields(object.text($by, self.word()))
                }
            }
        };
    };
}
pub(crate) use declare;

/// Declares messages that have fields between the selector of an enum and the fields of its variants: `$head`, and the
/// enum itself in `$choice`.
macro_rules! headed {
    ($($name:ident { $head:ident = $key:literal as $codec:ty, $choice:ident: $type:ty } with $keys:expr;)+) => {$(
        impl $crate::declaration::declare::Declared for $name {
            const KEYS: &'static [&'static str] = <$type as $crate::declaration::declare::Choice>::KEYS;
            const FIELDS: &'static [$crate::declaration::schema::Field] = {
                use $crate::declaration::declare::{Declared, schema_of};
                use $crate::declaration::schema::{Schema, field};
                &[
                    field($key, schema_of::<$codec, $name, _>(|message| Some(&message.$head)), ""),
                    field("", Schema::Flat(<$type as Declared>::FIELDS), ""),
                ]
            };

            fn read(parts: &$crate::declaration::parts::Parts<'_>) -> Result<$name, $crate::declaration::parts::Fault> {
                let missing = || parts.missing(<$type as $crate::declaration::declare::Choice>::BY, "the kind of the message");
                <$name as $crate::declaration::declare::Declared>::maybe(parts)?.ok_or_else(missing)
            }

            fn maybe(parts: &$crate::declaration::parts::Parts<'_>) -> Result<Option<$name>, $crate::declaration::parts::Fault> {
                use $crate::declaration::declare::{Choice, Codec, chosen, variant};
                let has_fields = || parts.has_any($keys) || parts.has_any(<$type as Choice>::KEYS);
                let Some(word) = chosen::<$type>(parts, has_fields)? else { return Ok(None) };
                let $choice = variant(&word, parts)?;
                Ok(Some($name { $head: <$codec as Codec<_>>::read(parts, $key)?, $choice }))
            }

            fn write<'o>(&self, object: $crate::encode::Object<'o>) -> $crate::encode::Object<'o> {
                use $crate::declaration::declare::{Choice, Codec};
                let object = object.text(<$type as Choice>::BY, self.$choice.word());
                self.$choice.write_fields(<$codec as Codec<_>>::write(&self.$head, $key, object))
            }
        }
    )+};
}
pub(crate) use headed;

/// Declares enums that are a word on the wire.
macro_rules! words {
    ($(
        $(#[$meta:meta])*
        pub enum $name:ident of $form:literal $(else $unknown:ident)? {
            $( $(#[$attribute:ident $(= $doc:literal)?])* $variant:ident = $word:literal ),+ $(,)?
        }
    )+) => {$(
        $(#[$meta])*
        pub enum $name {
            $( $(#[$attribute $(= $doc)?])* $variant ),+
        }

        impl $name {
            /// Every value, in the order of this enum.
            pub const ALL: [$name; [$($word),+].len()] = [$($name::$variant),+];

            /// The word on the wire.
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $word),+ }
            }

            /// The value for a word on the wire.
            pub fn parse(text: &str) -> Option<$name> {
                $name::ALL.into_iter().find(|value| value.as_str() == text)
            }
        }

        impl $crate::declaration::declare::Value for $name {
            const FORM: &'static str = $form;
            const SCHEMA: $crate::declaration::schema::Schema =
                $crate::declaration::schema::Schema::Words(&[$( ($word, concat!($($($doc,)?)*)) ),+]);

            fn read_json(json: &str) -> Option<$name> {
                $name::parse(&$crate::declaration::parts::string(json)?)$(.or(Some($name::$unknown)))?
            }

            #[inline]
            fn write_json(&self, out: &mut Vec<u8>) {
                $crate::encode::push_text(out, self.as_str());
            }
        }
    )+};
}
pub(crate) use words;

/// Declares codecs for a single type by their two functions. Those in messages of clients also have a [`Schema`].
macro_rules! codec {
    ($(
        $(#[$doc:meta])*
        $name:ident $(<$($param:ident: $kind:ty),+>)? for $type:ty {
            $(schema($schema:expr))?
            read($parts:pat, $key:pat) $read:block
            write($value:pat, $write_key:pat, $object:ident) $write:block
        }
    )+) => {$(
        $(#[$doc])*
        pub(crate) struct $name $(<$(const $param: $kind),+>)?;

        impl $(<$(const $param: $kind),+>)? $crate::declaration::declare::Codec<$type> for $name $(<$($param),+>)? {
            $(const SCHEMA: $crate::declaration::schema::Schema = $schema;)?

            fn read(
                $parts: &$crate::declaration::parts::Parts<'_>,
                $key: &str,
            ) -> Result<$type, $crate::declaration::parts::Fault> $read

            #[inline(always)]
            fn write<'o>(
                $value: &$type,
                $write_key: &str,
                $object: $crate::encode::Object<'o>,
            ) -> $crate::encode::Object<'o> $write
        }
    )+};
}
pub(crate) use codec;

/// The schema of a field of `M` whose type a macro cannot name. The function that finds the field is never called.
pub(crate) const fn schema_of<C: Codec<T>, M, T>(_: fn(&M) -> Option<&T>) -> Schema {
    C::SCHEMA
}

/// The word in the selector of `C`. `None` if it is left out. That is an error if the message has fields of some
/// variant.
pub(crate) fn chosen<'a, C: Choice>(
    parts: &Parts<'a>,
    has_fields: impl Fn() -> bool,
) -> Result<Option<Cow<'a, str>>, Fault> {
    let expected = || format!("one of {}", C::WORDS);
    match parts.value(C::BY)? {
        None if has_fields() => Err(parts.missing(C::BY, &expected())),
        None => Ok(None),
        Some(json) => string(json).map(Some).ok_or_else(|| parts.unlike(C::BY, json, &expected())),
    }
}

/// Reads the fields of the variant with this word. The error for a word that names no variant lists those that do.
pub(crate) fn variant<C: Choice>(word: &str, parts: &Parts<'_>) -> Result<C, Fault> {
    C::of(word, parts)?.ok_or_else(|| {
        Fault::bad(C::BY, format_args!("there is no \"{}\"; expected one of {}", quote(word, MAX_QUOTE), C::WORDS))
    })
}

/// Reads a field. `None` if it is absent or `null`.
pub(crate) fn maybe<T: Value>(parts: &Parts<'_>, key: &str) -> Result<Option<T>, Fault> {
    parts.read_value(key, T::FORM, T::read_json)
}

#[inline(always)]
fn put<'o, T: Value>(value: &T, key: &str, mut object: Object<'o>) -> Object<'o> {
    object.key(key);
    value.write_json(object.out());
    object
}

/// The default codec: the field is required, or optional if its type is an [`Option`].
pub(crate) struct Plain;

impl<T: Value> Codec<T> for Plain {
    const SCHEMA: Schema = T::SCHEMA;

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        maybe(parts, key)?.ok_or_else(|| parts.missing(key, T::FORM))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        put(value, key, object)
    }
}

impl<T: Value> Codec<Option<T>> for Plain {
    const SCHEMA: Schema = Schema::Optional(&T::SCHEMA);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<T>, Fault> {
        maybe(parts, key)
    }

    #[inline(always)]
    fn write<'o>(value: &Option<T>, key: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => put(value, key, object),
            None => object,
        }
    }
}

/// The field is left out if it has the default value, such as `false` or 0.
pub(crate) struct Sparse;

impl<T: Value + Default + PartialEq> Codec<T> for Sparse {
    const SCHEMA: Schema = Schema::Preset(&T::SCHEMA, 0);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        Ok(maybe(parts, key)?.unwrap_or_default())
    }

    #[inline]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        if *value == T::default() { object } else { put(value, key, object) }
    }
}

/// The field is always written. If it is absent, as in messages of other versions, it has the default value.
pub(crate) struct OrDefault;

impl<T: Value + Default> Codec<T> for OrDefault {
    const SCHEMA: Schema = Schema::Preset(&T::SCHEMA, 0);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        Ok(maybe(parts, key)?.unwrap_or_default())
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        put(value, key, object)
    }
}

/// The name of a node or a group: see [`is_valid_name`].
pub(crate) struct Name;

/// What a name must be, as an error says it.
pub(crate) const NAME_FORM: &str = "a string of 1 to 64 bytes without control characters";

/// The schema of a name.
pub(crate) const NAME: Schema = Schema::Text(r"^[^\x00-\x1f\x7f]{1,64}$", "example");

impl Codec<String> for Name {
    const SCHEMA: Schema = NAME;

    fn read(parts: &Parts<'_>, key: &str) -> Result<String, Fault> {
        <Name as Codec<Option<String>>>::read(parts, key)?.ok_or_else(|| parts.missing(key, NAME_FORM))
    }

    fn write<'o>(value: &String, key: &str, object: Object<'o>) -> Object<'o> {
        object.text(key, value)
    }
}

impl Codec<Option<String>> for Name {
    const SCHEMA: Schema = Schema::Optional(&NAME);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<String>, Fault> {
        parts.maybe(key, NAME_FORM, |text| is_valid_name(&text).then(|| text.into_owned()))
    }

    fn write<'o>(value: &Option<String>, key: &str, object: Object<'o>) -> Object<'o> {
        object.maybe(key, value.as_deref())
    }
}

/// Longest sentence in a line that has many of them, in bytes of JSON.
pub(crate) const SENTENCE: usize = 2048;

/// A sentence for people. Writing cuts it to `ROOM` bytes of JSON, or by default to what fits into the line. If it is
/// absent, it is empty.
pub(crate) struct Sentence<const ROOM: usize = MAX_LINE_BYTES>;

impl<const ROOM: usize> Codec<String> for Sentence<ROOM> {
    const SCHEMA: Schema = Schema::Optional(&Schema::TEXT);

    fn read(parts: &Parts<'_>, key: &str) -> Result<String, Fault> {
        Ok(maybe(parts, key)?.unwrap_or_default())
    }

    fn write<'o>(value: &String, key: &str, object: Object<'o>) -> Object<'o> {
        if ROOM < MAX_LINE_BYTES { object.cut_text(key, value, ROOM) } else { object.sentence(key, value) }
    }
}

impl<const ROOM: usize> Codec<Option<String>> for Sentence<ROOM> {
    const SCHEMA: Schema = Schema::Optional(&Schema::TEXT);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<String>, Fault> {
        maybe(parts, key)
    }

    fn write<'o>(value: &Option<String>, key: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => <Self as Codec<String>>::write(value, key, object),
            None => object,
        }
    }
}

/// A struct whose fields are fields of the message itself. An [`Option`] is `None` if all its fields are absent or if
/// they do not form a valid struct.
pub(crate) struct Flat;

impl<T: Declared> Codec<T> for Flat {
    const SCHEMA: Schema = Schema::Flat(T::FIELDS);

    fn read(parts: &Parts<'_>, _: &str) -> Result<T, Fault> {
        T::read(parts)
    }

    #[inline(always)]
    fn write<'o>(value: &T, _: &str, object: Object<'o>) -> Object<'o> {
        value.write(object)
    }
}

impl<T: Declared> Codec<Option<T>> for Flat {
    const SCHEMA: Schema = Schema::Optional(&Schema::Flat(T::FIELDS));

    fn read(parts: &Parts<'_>, _: &str) -> Result<Option<T>, Fault> {
        Ok(if parts.has_any(T::KEYS) { T::read(parts).ok() } else { None })
    }

    fn write<'o>(value: &Option<T>, _: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => value.write(object),
            None => object,
        }
    }
}

impl<T: Declared> Declared for Box<T> {
    const KEYS: &'static [&'static str] = T::KEYS;
    const FIELDS: &'static [Field] = T::FIELDS;

    fn read(parts: &Parts<'_>) -> Result<Box<T>, Fault> {
        T::read(parts).map(Box::new)
    }

    fn maybe(parts: &Parts<'_>) -> Result<Option<Box<T>>, Fault> {
        Ok(T::maybe(parts)?.map(Box::new))
    }

    fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
        T::write(self, object)
    }
}

/// A list that ends after the last item that fits into the line. The field [`More`] behind it says whether items are
/// missing.
pub(crate) struct Page;

/// Bytes that a page leaves free for the end of its line.
pub(crate) const PAGE_END: usize = r#"],"MORE":false}"#.len();

impl<T: Value> Codec<Vec<T>> for Page {
    const SCHEMA: Schema = Vec::<T>::SCHEMA;

    fn read(parts: &Parts<'_>, key: &str) -> Result<Vec<T>, Fault> {
        <Plain as Codec<Vec<T>>>::read(parts, key)
    }

    fn write<'o>(value: &Vec<T>, key: &str, object: Object<'o>) -> Object<'o> {
        let (mut object, cut) = object.list(key, MAX_LINE_BYTES - PAGE_END, value, T::write_json);
        object.page = Some(cut);
        object
    }
}

impl<T: Value> Codec<Option<Vec<T>>> for Page {
    const SCHEMA: Schema = Schema::Optional(&Vec::<T>::SCHEMA);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<Vec<T>>, Fault> {
        maybe(parts, key)
    }

    fn write<'o>(value: &Option<Vec<T>>, key: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => <Page as Codec<Vec<T>>>::write(value, key, object),
            None => object,
        }
    }
}

codec! {
    /// Whether more items follow than the [`Page`] before this field contains. Left out if no page was written.
    More for bool {
        schema(Schema::MARK)
        read(parts, key) { parts.mark(key) }
        write(more, key, object) {
            let mut object = object;
            match object.page.take() {
                Some(cut) => object.flag(key, *more || cut),
                None => object,
            }
        }
    }
}

impl<T: Value> Value for Box<T> {
    const FORM: &'static str = T::FORM;
    const SCHEMA: Schema = T::SCHEMA;

    fn read_json(json: &str) -> Option<Box<T>> {
        T::read_json(json).map(Box::new)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        T::write_json(self, out);
    }
}

impl<T: Value> Value for Vec<T> {
    const FORM: &'static str = "a list";
    const SCHEMA: Schema = Schema::List(&T::SCHEMA);

    fn read_json(json: &str) -> Option<Vec<T>> {
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        items.into_iter().map(|item| T::read_json(item.get())).collect()
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        for (nth, item) in self.iter().enumerate() {
            out.push(if nth == 0 { b'[' } else { b',' });
            item.write_json(out);
        }
        out.extend_from_slice(if self.is_empty() { b"[]" } else { b"]" });
    }
}

#[cfg(test)]
mod tests {
    #![expect(unreachable_pub, reason = "declared structs are `pub`")]

    use super::*;

    declare! {
        #[derive(Debug, PartialEq, Default)]
        pub struct Inner {
            pub count: u64 = "COUNT",
        }

        #[derive(Debug, PartialEq, Default)]
        pub struct Outer {
            pub name: String = "NAME" as Name,
            pub maybe: Option<u64> = "MAYBE",
            pub hot: bool = "HOT" as Sparse,
            pub flat: Option<Inner> = "" as Flat,
            pub items: Vec<Inner> = "ITEMS" as Page,
            pub more: bool = "MORE" as More,
            pub reason: String = "REASON" as Sentence<3>,
        }
    }

    fn read(line: &str) -> Option<Outer> {
        Outer::read(&Parts::read(line).ok()?).ok()
    }

    fn line(outer: &Outer) -> String {
        let mut out = Vec::new();
        outer.write_json(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn fields_are_written_in_their_order_and_read_in_any() {
        let mut outer = Outer { name: "a".to_owned(), ..Outer::default() };
        assert_eq!(line(&outer), r#"{"NAME":"a","ITEMS":[],"MORE":false,"REASON":""}"#);
        outer = Outer { maybe: Some(1), hot: true, flat: Some(Inner { count: 2 }), more: true, ..outer };
        outer.items = vec![Inner { count: 3 }, Inner { count: 4 }];
        let expected =
            r#"{"NAME":"a","MAYBE":1,"HOT":true,"COUNT":2,"ITEMS":[{"COUNT":3},{"COUNT":4}],"MORE":true,"REASON":""}"#;
        assert_eq!(line(&outer), expected);
        assert_eq!(read(expected), Some(outer));
        let other_order = r#"{"X":1,"ITEMS":[],"NAME":"a","MAYBE":null}"#;
        assert_eq!(read(other_order), Some(Outer { name: "a".to_owned(), ..Outer::default() }));
    }

    #[test]
    fn a_page_is_cut_where_the_line_ends_and_says_so() {
        let outer = Outer { items: (0..9999).map(|count| Inner { count }).collect(), ..Outer::default() };
        let line = line(&outer);
        assert!(line.len() <= MAX_LINE_BYTES + 14 && line.contains(r#""MORE":true"#), "{}", line.len());
    }

    #[test]
    fn errors_name_the_field_and_what_was_expected() {
        let error = |line: &str| Outer::read(&Parts::read(line).unwrap()).unwrap_err().detail;
        assert_eq!(error("{}"), format!("`NAME` is missing; expected {NAME_FORM}"));
        assert_eq!(error(r#"{"NAME":"a","MAYBE":-1}"#), "`MAYBE` is -1; expected a whole number");
        assert_eq!(error(r#"{"NAME":"a","ITEMS":[{}]}"#), "`ITEMS` is an array, [{}]; expected a list");
    }
}
