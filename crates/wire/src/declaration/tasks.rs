//! The macro [`tasks`]: names each task of the protocol once, with its requests and its answers. From that follow the
//! list of the tasks, and the code that reads and writes their messages.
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
//! - The first request that fits is the one. A request of an enum fits if it has the selector of the enum, and one of
//!   fields always does. With `if` after its content, it must also have one of those fields.
//! - On a protected node, the sender of a request needs the [`Permission`] after `needs`.
//! - An answer fits if it has the field after `if`.
//! - The [`Manner`] says how requests are read. After `upper` the name of the task must be in upper case,
//!   unless `decode::guess` respells its line.

use super::declare::Declared;
use super::parts::Manner;
use super::schema::{Field, Schema};
use crate::{Body, Permission};

/// A task.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) name: &'static str,
    /// How its requests are read.
    pub(crate) manner: Manner,
    /// Whether its name may have any letter case.
    pub(crate) any_case: bool,
    /// Its declared requests, each with the permission after `needs`.
    pub(crate) requests: &'static [(Field, Permission)],
    /// Its declared answers. The key of each is the name of its variant.
    pub(crate) answers: &'static [Field],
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
        use $crate::declaration::schema::{Field, Schema, field};
        const FIELDS: &[Field] = &[$({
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
        /// Every task.
        pub(crate) static TASKS: &[$crate::declaration::tasks::Task] = &[$( $crate::declaration::tasks::Task {
            name: $task,
            manner: $crate::declaration::parts::Manner::$manner,
            any_case: concat!($(stringify!($case))?).is_empty(),
            requests: &[$((
                tasks!(@message $ask $(($asked))? $({ $( $ask_field: $ask_key $(as $ask_codec)? ),* })?),
                $crate::Permission::$permission,
            )),*],
            answers: &[$(
                tasks!(@message $tell $(($told))? $({ $( $tell_field: $tell_key $(as $tell_codec)? ),* })?)
            ),*],
        } ),+];

        /// Reads a request. `None` if the task has none that is declared.
        pub(crate) fn read_request(
            task: &str,
            parts: &$crate::declaration::parts::Parts<'_>,
        ) -> Result<Option<Body>, $crate::declaration::parts::Fault> {
            use $crate::declaration::declare::{Codec, Declared, declare};
            match task {
                $( $task => {$(
                    $( if $(parts.has_any(&[$($given),+]) &&)? let Some($asked) = Declared::maybe(parts)? {
                        return Ok(Some(Body::$ask($asked)));
                    } )?
                    $( return Ok(Some(Body::$ask {
                        $( $ask_field: <declare!(@codec $($ask_codec)?) as Codec<_>>::read(parts, $ask_key)? ),*
                    })); )?
                )*} )+
                _ => {}
            }
            // These have no request without a selector.
            if matches!(task, "GOSSIP" | "REPLICATE" | "SLOTS") {
                return Err(parts.missing("ACTION", "one of the actions in docs/protocol; only masters use this task"));
            }
            Ok(None)
        }

        /// Reads an answer with `RESPONSE` `OK`. `None` if the task has none that is declared.
        // A task may have several answers, so its arm has no guard.
        #[allow(clippy::collapsible_match)]
        pub(crate) fn read_answer(
            task: &str,
            parts: &$crate::declaration::parts::Parts<'_>,
        ) -> Result<Option<Body>, $crate::declaration::parts::Fault> {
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

        /// Appends a declared request or answer as a line. Appends nothing if `body` is another message.
        pub(crate) fn write_declared(body: &Body, id: Option<&RequestId>, out: &mut Vec<u8>) {
            use $crate::declaration::declare::{Codec, declare};
            use $crate::encode::{put_answer, put_request, request, response};
            match body {
                $(
                    $(
                        $( Body::$ask($asked) => put_request($task, $asked, id, out), )?
                        $( Body::$ask { $($ask_field),* } => {
                            let line = request($task, id, out);
                            $( let line = <declare!(@codec $($ask_codec)?) as Codec<_>>::write($ask_field, $ask_key, line); )*
                            line.end();
                        } )?
                    )*
                    $(
                        $( Body::$tell($told) => put_answer($task, $told, id, out), )?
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
            /// The permission that the declaration of a request names. `None` for other messages.
            pub(crate) fn declared_permission(&self) -> Option<$crate::Permission> {
                match self {
                    $( $( Body::$ask { .. } => Some($crate::Permission::$permission), )* )+
                    _ => None,
                }
            }

            /// `TASK` of a request or an answer between native nodes. Empty for other messages.
            #[doc(hidden)]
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
