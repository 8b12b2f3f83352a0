//! The [`tasks`] macro, which declares each task of the protocol once with its requests and answers. It generates the
//! task table and the code that reads and writes the messages.
//!
//! ```text
//! tasks! {
//!     "LEASE" Quoted {
//!         ask Lease(lease) needs Submit;
//!         ask LeaseQuestion { after: "AFTER" } needs Read;
//!         tell LeasesAnswer(answer) if "LEASES";
//!         tell LeaseAnswer(answer);
//!     }
//! }
//! ```
//!
//! - Each request (`ask`) and each answer with `RESPONSE` `OK` (`tell`) is a variant of [`Body`]. Its content
//!   is a declared struct or enum, or fields with their keys, as in [`declare`](super::declare).
//! - The first matching request is used. An enum request matches if the line has the enum's tag; a request made of
//!   fields always matches. With `if` after its content, the line must also have one of the listed fields.
//! - On a protected node, the sender of a request needs the [`Permission`] after `needs`.
//! - An answer matches if the line has the field after `if`.
//! - The [`ParseMode`] says how requests are read. After `upper` the name of the task must be in upper case, unless
//!   `decode::guess` respells its line.

use super::declare::Declared;
use super::parts::ParseMode;
use super::schema::{FieldSchema, Schema};
use crate::{Body, Permission};

/// The declaration of one protocol task.
#[derive(Debug)]
pub(crate) struct TaskDeclaration {
    pub(crate) name: &'static str,
    /// How the task's requests are parsed.
    pub(crate) mode: ParseMode,
    /// Whether the task's name is case-insensitive.
    pub(crate) any_case: bool,
    /// The declared requests, each with the permission after `needs`.
    pub(crate) requests: &'static [(FieldSchema, Permission)],
    /// The declared answers, each keyed by the name of its variant.
    pub(crate) answers: &'static [FieldSchema],
}

/// The schema of the content of a variant of [`Body`].
pub(crate) const fn content_of<T: Declared>(_: fn(T) -> Body) -> Schema {
    Schema::Flat(T::FIELDS)
}

macro_rules! tasks {
    (@message $variant:ident ($content:ident)) => {
        $crate::declaration::schema::field(stringify!($variant), $crate::declaration::tasks::content_of(Body::$variant), "")
    };
    (@message $variant:ident { $( $field:ident: $key:literal $(as $codec:ty)? ),* }) => {{
        use $crate::declaration::schema::{FieldSchema, Schema, field};
        const FIELDS: &[FieldSchema] = &[$({
            use $crate::declaration::declare::{declare, schema_of};
            field($key, schema_of::<declare!(@codec $($codec)?), Body, _>(|body| match body {
                Body::$variant { $field, .. } => Some($field),
                _ => None,
            }), "")
        }),*];
        field(stringify!($variant), Schema::Flat(FIELDS), "")
    }};
    ($(
        $task:literal $manner:ident $($case:ident)? {
            $( ask $ask:ident $(($asked:ident $(if $($given:literal)|+)?))?
                $({ $( $ask_field:ident: $ask_key:literal $(as $ask_codec:ty)? ),* })? needs $permission:ident; )*
            $( tell $tell:ident $(($told:ident))?
                $({ $( $tell_field:ident: $tell_key:literal $(as $tell_codec:ty)? ),* })? $(if $only:literal)?; )*
        }
    )+) => {
        /// The declarations of all tasks.
        pub(crate) static TASKS: &[$crate::declaration::tasks::TaskDeclaration] = &[$( $crate::declaration::tasks::TaskDeclaration {
            name: $task,
            mode: $crate::declaration::parts::ParseMode::$manner,
            any_case: concat!($(stringify!($case))?).is_empty(),
            requests: &[$((
                tasks!(@message $ask $(($asked))? $({ $( $ask_field: $ask_key $(as $ask_codec)? ),* })?),
                $crate::Permission::$permission,
            )),*],
            answers: &[$(
                tasks!(@message $tell $(($told))? $({ $( $tell_field: $tell_key $(as $tell_codec)? ),* })?)
            ),*],
        } ),+];

        /// Reads a request. Returns `None` if the task has no matching declared request.
        pub(crate) fn read_request(
            task: &str,
            parts: &$crate::declaration::parts::JsonParts<'_>,
        ) -> Result<Option<Body>, $crate::declaration::parts::FieldError> {
            use $crate::declaration::declare::{Codec, Declared, declare};
            match task {
                $( $task => {$(
                    $( if $(parts.has_any(&[$($given),+]) &&)?
                        let Some($asked) = Declared::maybe(parts)? {
                        return Ok(Some(Body::$ask($asked)));
                    } )?
                    $( return Ok(Some(Body::$ask {
                        $( $ask_field: <declare!(@codec $($ask_codec)?) as Codec<_>>::read(parts, $ask_key)? ),*
                    })); )?
                )*} )+
                _ => {}
            }
            // Every request of these tasks needs an `ACTION`.
            if matches!(task, "GOSSIP" | "REPLICATE" | "SLOTS") {
                return Err(parts.missing("ACTION", "one of the actions in docs/protocol; only masters use this task"));
            }
            Ok(None)
        }

        /// Reads an answer with `RESPONSE` `OK`. Returns `None` if the task has no matching declared answer.
        // A task may have several answers, so the conditions that select one cannot be written as a match guard.
        #[allow(clippy::collapsible_match)]
        pub(crate) fn read_answer(
            task: &str,
            parts: &$crate::declaration::parts::JsonParts<'_>,
        ) -> Result<Option<Body>, $crate::declaration::parts::FieldError> {
            use $crate::declaration::declare::{Codec, Declared, declare};
            let fits = |keys: &[&str]| keys.is_empty() || parts.has_any(keys);
            match task {
                $( $task => {$(
                    if fits(&[$($only)?]) {
                        $( let $told = Declared::read(parts)?;
                        return Ok(Some(Body::$tell($told))); )?
                        $( return Ok(Some(Body::$tell {
                            $( $tell_field: <declare!(@codec $($tell_codec)?) as Codec<_>>::read(parts, $tell_key)? ),*
                        })); )?
                    }
                )*} )+
                _ => {}
            }
            Ok(None)
        }

        /// Expands to a pattern that matches every `Body` variant in the task table.
        macro_rules! declared_message {
            () => { $( $( | Body::$ask { .. } )* $( | Body::$tell { .. } )* )+ };
        }
        pub(crate) use declared_message;

        /// Appends a declared request or answer as a line. Appends nothing if `body` is another message.
        pub(crate) fn write_declared(body: &Body, id: Option<&RequestId>, out: &mut Vec<u8>) {
            use $crate::declaration::declare::{Codec, declare};
            use $crate::encode::{write_answer, write_request, request, response};
            match body {
                $(
                    $(
                        $( Body::$ask($asked) => write_request($task, $asked, id, out), )?
                        $( Body::$ask { $($ask_field),* } => {
                            let line = request($task, id, out);
                            $( let line = <declare!(@codec $($ask_codec)?) as Codec<_>>::write($ask_field, $ask_key, line); )*
                            line.end();
                        } )?
                    )*
                    $(
                        $( Body::$tell($told) => write_answer($task, $told, id, out), )?
                        $( Body::$tell { $($tell_field),* } => {
                            let line = response($task, "OK", id, out);
                            $( let line = <declare!(@codec $($tell_codec)?) as Codec<_>>::write($tell_field, $tell_key, line); )*
                            line.end();
                        } )?
                    )*
                )+
                _ => {}
            }
        }

        impl Body {
            /// The permission declared for this request. `None` for other messages.
            pub(crate) fn declared_permission(&self) -> Option<$crate::Permission> {
                match self {
                    $( $( Body::$ask { .. } => Some($crate::Permission::$permission), )* )+
                    _ => None,
                }
            }

            /// `TASK` of a request or an answer between native nodes. Empty for other messages.
            pub fn task(&self) -> &'static str {
                match self {
                    $( $( Body::$ask { .. } => $task, )* $( Body::$tell { .. } => $task, )* )+
                    Body::Proof(_) | Body::Login(_) => "HELLO",
                    _ => "",
                }
            }
        }
    };
}
pub(crate) use tasks;
