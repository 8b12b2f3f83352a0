//! Messages about shared values: `PUBLISH`, `READ`, `KEYS` and `WATCH` for clients, and `REPLICATE` between masters.
//! `docs/protocol/values.md` describes how they are used.
//!
//! A value that does not fit into a line travels in pieces. Messages that never become a line, as those of HTTP, may
//! carry a whole value.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;

use crate::ServerId;
use crate::declaration::codecs::{Id, UpTo, Within, ms};
use crate::declaration::declare::{More, Page, Sparse, Value, codec, declare, maybe};
use crate::declaration::parts::{Fault, string};
use crate::declaration::schema::{Schema, field};
use crate::encode::push_text;

/// The longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// The longest time to live: 365 days.
pub const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// The most bytes of a value that a node puts into one line.
pub const PIECE_BYTES: usize = 45 * 1024;

/// Followed by the name of a lease, the key of its schedule.
#[doc(hidden)]
pub const SCHEDULE_PREFIX: &str = "mutirao.schedule:";

/// Followed by the name of a lease, the key of its latest run.
#[doc(hidden)]
pub const RUN_PREFIX: &str = "mutirao.run:";

/// The beginning of the key that holds the tag of a member. Its id follows.
#[doc(hidden)]
pub const TAG_PREFIX: &str = "mutirao.tag:";

/// The lease whose schedule or latest run has this key.
#[doc(hidden)]
pub fn lease_of(key: &str) -> Option<&str> {
    key.strip_prefix(SCHEDULE_PREFIX).or_else(|| key.strip_prefix(RUN_PREFIX))
}

type Offset = UpTo<{ MAX_VALUE_BYTES as u64 }>;
type Ttl = Within<1, { ms(MAX_TTL) }>;

/// Whether `text` can be a key: 1 to 128 bytes without control or invisible characters.
pub fn is_valid_key(text: &str) -> bool {
    ServerId::new(text).is_some()
}

/// The beginning of `rest` that fits into a line. Text is cut between characters, so that it stays text.
pub fn piece(rest: &[u8]) -> &[u8] {
    let Some(most) = rest.get(..PIECE_BYTES).filter(|_| rest.len() > PIECE_BYTES) else { return rest };
    match str::from_utf8(most) {
        Err(error) if error.error_len().is_none() => &most[..error.valid_up_to()],
        _ => most,
    }
}

/// Orders the writes of a key: the highest version wins. Its text, `<16 hexadecimal digits>-<node>`, sorts alike.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Version {
    /// A hybrid logical clock: milliseconds since 1970 times 65,536, plus a counter.
    pub clock: u64,
    /// The master that took the write.
    pub node: ServerId,
}

impl Version {
    /// Reads the text of a version. `None` if it is none.
    pub fn parse(text: &str) -> Option<Version> {
        let (clock, node) = text.split_once('-').filter(|(clock, _)| clock.len() == 16)?;
        Some(Version { clock: u64::from_str_radix(clock, 16).ok()?, node: ServerId::new(node)? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}", self.clock, self.node.as_str())
    }
}

impl Value for Version {
    const FORM: &'static str = "the VERSION of a shared value";
    const SCHEMA: Schema = Schema::Text("^[0-9a-f]{16}-.+$", "019b54321f000000-example");

    fn read_json(json: &str) -> Option<Version> {
        Version::parse(&string(json)?)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        push_text(out, &self.to_string());
    }
}

/// The bytes as text, unless they are no UTF-8, or their escapes take too much room.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    let room = if bytes.len() > PIECE_BYTES { 2 * bytes.len() } else { PIECE_BYTES / 3 * 4 };
    str::from_utf8(bytes).ok().filter(|_| bytes.iter().map(escaped).sum::<usize>() <= room)
}

const BINARY: Schema = Schema::Text("^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$", "AAEC");

codec! {
    /// `VALUE` for text, else `VALUE_BASE64`.
    Content for Option<Arc<[u8]>> {
        schema(Schema::Flat(&[
            field("VALUE", Schema::Optional(&Schema::TEXT), "The value, or a piece of it, as text."),
            field("VALUE_BASE64", Schema::Optional(&BINARY), "The same in Base64, instead of `VALUE`."),
        ]))
        read(parts, key) {
            let binary = parts.maybe("VALUE_BASE64", "Base64", |text| BASE64.decode(text.as_bytes()).ok())?;
            match (maybe::<String>(parts, key)?, binary) {
                (Some(_), Some(_)) => Err(Fault::bad(key, "VALUE_BASE64 is there too; expected one of them")),
                (text, binary) => Ok(text.map(String::into_bytes).or(binary).map(Arc::from)),
            }
        }
        write(value, key, object) {
            let Some(bytes) = value else { return object };
            match as_text(bytes) {
                Some(text) => object.text(key, text),
                None => object.text("VALUE_BASE64", &BASE64.encode(bytes)),
            }
        }
    }

    /// Like [`Content`]. `None` is `DELETE`, so that a misspelt `VALUE` deletes nothing.
    ContentOrDelete for Option<Arc<[u8]>> {
        schema(Schema::Variants(&[
            field("Text", Schema::Flat(&[field("VALUE", Schema::TEXT, "The value.")]), ""),
            field("Binary", Schema::Flat(&[field("VALUE_BASE64", BINARY, "The value in Base64.")]), ""),
            field("Delete", Schema::Flat(&[field("DELETE", Schema::True, "Deletes the value.")]), ""),
        ]))
        read(parts, key) {
            match (Content::read(parts, key)?, parts.mark("DELETE")?) {
                (None, false) => Err(parts.missing(key, "a string, or else VALUE_BASE64, or DELETE true")),
                (Some(_), true) => Err(Fault::bad("DELETE", "a value is there too; expected one of them")),
                (value, _) => Ok(value),
            }
        }
        write(value, key, object) { Content::write(value, key, object).mark("DELETE", value.is_none()) }
    }

    /// A flag that no line can set.
    Internal for bool {
        schema(Schema::Flat(&[]))
        read(_, _) { Ok(false) }
        write(_, _, object) { object }
    }
}

declare! {
    /// `PUBLISH`: sets or deletes a value. Its pieces follow each other on one connection, and the last one sets it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Publish {
        /// `KEY`: 1 to 128 bytes without control characters.
        pub key: String = "KEY" as Id,
        /// `VALUE` or `VALUE_BASE64`. `None` is `DELETE`.
        pub value: Option<Arc<[u8]>> = "VALUE" | "VALUE_BASE64" | "DELETE" as ContentOrDelete,
        /// `TTL_MS`: the value expires after this time. By default it never does.
        pub ttl: Option<Duration> = "TTL_MS" as Ttl,
        /// `OFFSET`: the number of bytes in the earlier pieces.
        pub offset: u64 = "OFFSET" as Offset,
        /// `MORE`: another piece follows on this connection.
        pub more: bool = "MORE" as Sparse,
    }

    /// The answer to `PUBLISH`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Published {
        /// `KEY`.
        pub key: String = "KEY" as Id,
        /// `VERSION` of the write, which is on the disk of this master. Left out while more pieces follow.
        pub version: Option<Version> = "VERSION",
        /// `SIZE`: the bytes received so far.
        pub size: u64 = "SIZE",
    }

    /// `READ`: asks for a value.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Read {
        /// `KEY`.
        pub key: String = "KEY" as Id,
        /// `OFFSET`: the bytes that the asker has already. If the answer has another `VERSION` than they, start again.
        pub offset: u64 = "OFFSET" as Offset,
        /// Answer with the whole value, however long it is. Only HTTP can ask for that.
        pub whole: bool = "" as Internal,
    }

    /// A shared value, a piece of it, or only its description.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Entry {
        /// `KEY`.
        pub key: String = "KEY" as Id,
        /// `VERSION`. A later one is greater as text.
        pub version: Version = "VERSION",
        /// `SIZE` of the whole value, in bytes.
        pub size: u64 = "SIZE" as Within<0, { MAX_VALUE_BYTES as u64 }>,
        /// `TTL_MS`: the time that is left. Left out if the value never expires.
        pub ttl: Option<Duration> = "TTL_MS" as Ttl,
        /// `VALUE` or `VALUE_BASE64`.
        pub value: Option<Arc<[u8]>> = "VALUE" | "VALUE_BASE64" as Content,
        /// `NEXT`: the `OFFSET` of the next piece. Left out in the last one.
        pub next: Option<u64> = "NEXT",
    }

    /// `KEYS`: asks for a page of the keys.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Keys {
        /// `PREFIX`: list only keys that begin with this.
        pub prefix: String = "PREFIX" as Sparse,
        /// `AFTER`: the last key of the previous page.
        pub after: Option<String> = "AFTER",
    }

    /// The answer to `KEYS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct KeyPage {
        /// `KEYS` in order, without their values.
        pub keys: Vec<Entry> = "KEYS" as Page,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as More,
    }
}

declare! {
    /// A line of the stream of `WATCH`. A slow reader skips versions, but always gets the latest one of each key.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Change by "EVENT" of "PUBLISHED, REMOVED or CURRENT" {
        /// The key has this value. One of more than 45 KiB is left out: ask `READ` for it.
        Published(entry: Entry) = "PUBLISHED",
        /// The value was deleted or has expired.
        Removed {
            /// `KEY`.
            key: String = "KEY" as Id,
            /// `VERSION` of the deletion, or of the value that has expired.
            version: Version = "VERSION",
        } = "REMOVED",
        /// Sent once: all values that existed at the start have been sent.
        Current = "CURRENT",
    }
}

impl Entry {
    /// Reads an entry from a JSON object of any length.
    #[doc(hidden)]
    pub fn decode(json: &str) -> Option<Entry> {
        Entry::read_json(json)
    }

    /// Appends the entry as a JSON object.
    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.write_json(out);
    }
}

codec! {
    /// Bytes in Base64.
    Binary for Vec<u8> {
        read(parts, key) { parts.text(key, "Base64", |text| BASE64.decode(text.as_bytes()).ok()) }
        write(bytes, key, object) { object.text(key, &BASE64.encode(bytes)) }
    }
}

declare! {
    /// `REPLICATE`: a master asks another one for what it lacks.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Replicate by "ACTION" of "FETCH or COMPARE" {
        /// Asks for the latest versions of some keys.
        Fetch {
            /// `HASHES`: for each key, the first 16 bytes of its SHA-256.
            hashes: Vec<u8> = "HASHES" as Binary,
            /// `OFFSET` in the first value.
            offset: u64 = "OFFSET" as Offset,
        } = "FETCH",
        /// One round of the search for differences.
        Compare {
            /// `RANGES`: a message of the Negentropy protocol.
            ranges: Vec<u8> = "RANGES" as Binary,
        } = "COMPARE",
    }
}

declare! {
    /// The answer to `REPLICATE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Replicated by "ACTION" of "FETCH or COMPARE" {
        /// As many values as fit into a line, or one piece.
        Fetch {
            /// `DONE`: how many of the keys are answered completely, including unknown ones.
            done: u64 = "DONE",
            /// `ENTRIES`. One without a value is a tombstone.
            entries: Vec<Entry> = "ENTRIES",
        } = "FETCH",
        /// The other half of the round.
        Compare {
            /// `RANGES`.
            ranges: Vec<u8> = "RANGES" as Binary,
            /// `READY`: whether the speaker has caught up since its start.
            ready: bool = "READY",
        } = "COMPARE",
    }
}
