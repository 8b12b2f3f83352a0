//! Messages about shared values, the key-value pairs that masters replicate to each other: `PUBLISH`, `READ`, `KEYS`
//! and `WATCH` for clients, and `REPLICATE` between masters. `docs/protocol/values.md` describes how they are used.
//!
//! A value that does not fit in one line is sent in pieces. Messages that are never encoded as a line, such as those
//! from HTTP, may carry a whole value.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;

pub use crate::MAX_VALUE_BYTES;
use crate::ServerId;
use crate::declaration::codecs::{IdString, InRange, UpTo, ms};
use crate::declaration::declare::{FieldValue, MoreFlag, PagedList, Sparse, codec, declare, maybe};
use crate::declaration::parts::FieldError;
use crate::declaration::schema::{Schema, field};

/// The maximum time to live: 365 days.
pub const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// The maximum number of bytes of a value that a node puts into one line.
pub const PIECE_BYTES: usize = 45 * 1024;

/// The prefix of the key that holds a schedule. The lease name follows.
pub const SCHEDULE_PREFIX: &str = "mutirao.schedule:";

/// The prefix of the key that holds a schedule's latest run. The lease name follows.
pub const RUN_PREFIX: &str = "mutirao.run:";

/// The prefix of the key that holds the text set with the library's `Member::tag`. The node's id follows.
pub const TAG_PREFIX: &str = "mutirao.tag:";

/// Extracts the lease name from the key of a schedule or of its latest run.
pub fn lease_name_of(key: &str) -> Option<&str> {
    key.strip_prefix(SCHEDULE_PREFIX).or_else(|| key.strip_prefix(RUN_PREFIX))
}

type ValueOffset = UpTo<{ MAX_VALUE_BYTES as u64 }>;
type Ttl = InRange<1, { ms(MAX_TTL) }>;

/// Whether `text` can be a key: 1 to 128 bytes without control or invisible characters.
pub fn is_valid_key(text: &str) -> bool {
    ServerId::new(text).is_some()
}

/// Returns the prefix of `rest` that fits in one line. Text is cut at a character boundary, so that it remains valid
/// UTF-8.
pub fn piece(rest: &[u8]) -> &[u8] {
    let Some(chunk) = rest.get(..PIECE_BYTES).filter(|_| rest.len() > PIECE_BYTES) else { return rest };
    match str::from_utf8(chunk) {
        Err(error) if error.error_len().is_none() => &chunk[..error.valid_up_to()],
        _ => chunk,
    }
}

/// The version of a shared value; the highest one wins. Its text form, `<16 hexadecimal digits>-<node>`, sorts in the
/// same order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Version {
    /// A hybrid logical clock: milliseconds since 1970 times 65,536, plus a counter.
    pub clock: u64,
    /// The master that accepted the write.
    pub node: ServerId,
}

impl Version {
    /// Parses a version. `None` if the text is not valid.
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

/// The bytes as text, unless they are not UTF-8 or would be too long once escaped.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let escaped = |byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 2,
        ..b' ' => 6,
        _ => 1,
    };
    let budget = if bytes.len() > PIECE_BYTES { 2 * bytes.len() } else { PIECE_BYTES / 3 * 4 };
    str::from_utf8(bytes).ok().filter(|_| bytes.iter().map(escaped).sum::<usize>() <= budget)
}

const BINARY: Schema = Schema::Text("^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$", "AAEC");

codec! {
    /// Encodes text as `VALUE`, and binary data as `VALUE_BASE64`.
    ValueContent for Option<Arc<[u8]>> {
        schema(Schema::Flat(&[
            field("VALUE", Schema::Optional(&Schema::TEXT), "The value, or a piece of it, as text."),
            field("VALUE_BASE64", Schema::Optional(&BINARY), "The same in Base64, instead of `VALUE`."),
        ]))
        read(parts, key) {
            let binary = parts.maybe_text("VALUE_BASE64", "Base64", |text| BASE64.decode(text.as_bytes()).ok())?;
            match (maybe::<String>(parts, key)?, binary) {
                (Some(_), Some(_)) => Err(FieldError::bad(key, "conflicts with VALUE_BASE64; expected only one of them")),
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

    /// Like [`ValueContent`], but `None` needs an explicit `DELETE`, so that a misspelt `VALUE` cannot delete anything.
    ContentOrDelete for Option<Arc<[u8]>> {
        schema(Schema::Variants(&[
            field("Text", Schema::Flat(&[field("VALUE", Schema::TEXT, "The value.")]), ""),
            field("Binary", Schema::Flat(&[field("VALUE_BASE64", BINARY, "The value in Base64.")]), ""),
            field("Delete", Schema::Flat(&[field("DELETE", Schema::True, "Deletes the value.")]), ""),
        ]))
        read(parts, key) {
            match (ValueContent::read(parts, key)?, parts.flag_or_false("DELETE")?) {
                (None, false) => Err(parts.missing(key, "a string, unless VALUE_BASE64 is given or DELETE is true")),
                (Some(_), true) => Err(FieldError::bad("DELETE", "conflicts with the value; expected only one of them")),
                (value, _) => Ok(value),
            }
        }
        write(value, key, object) { ValueContent::write(value, key, object).flag_if_set("DELETE", value.is_none()) }
    }

    /// A flag that is never read from or written to the wire.
    InternalFlag for bool {
        schema(Schema::Flat(&[]))
        read(_, _) { Ok(false) }
        write(_, _, object) { object }
    }
}

declare! {
    /// `PUBLISH`: sets or deletes a value. A large value is sent as consecutive pieces on one connection, and takes
    /// effect with the last piece.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Publish {
        /// `KEY`: 1 to 128 bytes without control characters.
        pub key: String = "KEY" as IdString,
        /// `VALUE` or `VALUE_BASE64`. `None` is `DELETE`.
        pub value: Option<Arc<[u8]>> = "VALUE" | "VALUE_BASE64" | "DELETE" as ContentOrDelete,
        /// `TTL_MS`: the value expires after this time. By default it never does.
        pub ttl: Option<Duration> = "TTL_MS" as Ttl,
        /// `OFFSET`: the number of bytes in the earlier pieces.
        pub offset: u64 = "OFFSET" as ValueOffset,
        /// `MORE`: another piece follows on this connection.
        pub more: bool = "MORE" as Sparse,
    }

    /// The answer to `PUBLISH`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Published {
        /// `KEY`.
        pub key: String = "KEY" as IdString,
        /// `VERSION` of the write, once this master has persisted it. Omitted while more pieces are expected.
        pub version: Option<Version> = "VERSION",
        /// `SIZE`: the bytes received so far.
        pub size: u64 = "SIZE",
    }

    /// `READ`: asks for a value.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Read {
        /// `KEY`.
        pub key: String = "KEY" as IdString,
        /// `OFFSET`: the number of bytes already received. If the answer's `VERSION` differs from that of the earlier
        /// pieces, start again.
        pub offset: u64 = "OFFSET" as ValueOffset,
        /// Whether to return the whole value regardless of its size. Only HTTP requests can set this.
        pub whole: bool = "" as InternalFlag,
    }

    /// A shared value's metadata, with all, part or none of its content.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Entry {
        /// `KEY`.
        pub key: String = "KEY" as IdString,
        /// `VERSION`. Later versions sort higher as text.
        pub version: Version = "VERSION",
        /// `SIZE` of the whole value, in bytes.
        pub size: u64 = "SIZE" as InRange<0, { MAX_VALUE_BYTES as u64 }>,
        /// `TTL_MS`: the remaining time to live. Omitted if the value never expires.
        pub ttl: Option<Duration> = "TTL_MS" as Ttl,
        /// `VALUE` or `VALUE_BASE64`.
        pub value: Option<Arc<[u8]>> = "VALUE" | "VALUE_BASE64" as ValueContent,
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
        pub keys: Vec<Entry> = "KEYS" as PagedList,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as MoreFlag,
    }
}

declare! {
    /// An event in a `WATCH` stream. A slow reader may miss versions, but always gets the latest one of each key.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Change by "EVENT" of "PUBLISHED, REMOVED or CURRENT" {
        /// The key has this value. A value of more than 45 KiB is omitted; fetch it with `READ`.
        Published(entry: Entry) = "PUBLISHED",
        /// The value was deleted or has expired.
        Removed {
            /// `KEY`.
            key: String = "KEY" as IdString,
            /// `VERSION` of the deletion, or of the value that has expired.
            version: Version = "VERSION",
        } = "REMOVED",
        /// Sent once, after all the values that existed when the watch began.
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
    Base64Bytes for Vec<u8> {
        read(parts, key) { parts.text(key, "Base64", |text| BASE64.decode(text.as_bytes()).ok()) }
        write(bytes, key, object) { object.text(key, &BASE64.encode(bytes)) }
    }
}

declare! {
    /// `REPLICATE`: a master requests the shared values that it is missing from another master.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Replicate by "ACTION" of "FETCH or COMPARE" {
        /// Asks for the latest versions of some keys.
        Fetch {
            /// `HASHES`: for each key, the first 16 bytes of its SHA-256.
            hashes: Vec<u8> = "HASHES" as Base64Bytes,
            /// `OFFSET`: the byte offset at which to resume the first value.
            offset: u64 = "OFFSET" as ValueOffset,
        } = "FETCH",
        /// One round of set reconciliation.
        Compare {
            /// `RANGES`: a message of the Negentropy protocol.
            ranges: Vec<u8> = "RANGES" as Base64Bytes,
        } = "COMPARE",
    }
}

declare! {
    /// The answer to `REPLICATE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Replicated by "ACTION" of "FETCH or COMPARE" {
        /// As many values as fit in one line, or one piece of a large value.
        Fetch {
            /// `DONE`: how many of the requested keys this answer covers completely. Keys that the responding node does
            /// not have count too.
            done: u64 = "DONE",
            /// `ENTRIES`: the requested values. An entry without a value is a tombstone.
            entries: Vec<Entry> = "ENTRIES",
        } = "FETCH",
        /// The response in one round of set reconciliation.
        Compare {
            /// `RANGES`: a message of the Negentropy protocol.
            ranges: Vec<u8> = "RANGES" as Base64Bytes,
            /// `READY`: whether the responding node has caught up with the other masters' shared values since it
            /// started.
            ready: bool = "READY",
        } = "COMPARE",
    }
}
