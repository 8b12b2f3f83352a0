//! Lenient reading of third-party programs' fields, which vary in form.
//!
//! Keys may have any letter case, and may be in the payload or beside it. Numbers may be strings. An address may be one
//! field or two.
//!
//! An empty, null or unusable field counts as absent, so the next key that may hold the value is tried. No error is
//! sent in reply: a required field that is absent is described in one sentence for the log.

use std::borrow::Cow;

use serde_json::value::RawValue;

use crate::declaration::parts::{DuplicateKey, JsonParts, string};
use crate::{Address, Host, ServerId};

/// Why a line was ignored, for the log.
pub(crate) type IgnoreReason = &'static str;

/// The reason logged when a line is ignored because it has a duplicate field.
pub(super) const DUPLICATE_FIELD: IgnoreReason = "a field appears twice in the message";

/// The objects in which to search for a field, in order: the payload comes before the enclosing object.
pub(super) struct LenientReader<'a>(pub(super) Vec<JsonParts<'a>>);

impl<'a> LenientReader<'a> {
    /// The fields of one object. `None` if the text is not an object.
    pub(super) fn read(text: &'a str) -> Option<LenientReader<'a>> {
        Some(LenientReader(vec![JsonParts::read(text).ok()?]))
    }

    /// Tries `keys` in order, and returns the first value that `read` accepts.
    pub(super) fn find<T>(
        &self,
        keys: &[&str],
        read: impl Fn(&'a str) -> Option<T>,
    ) -> Result<Option<T>, IgnoreReason> {
        for key in keys {
            for parts in &self.0 {
                let raw = parts.any_case(key).map_err(|DuplicateKey| DUPLICATE_FIELD)?;
                if let Some(value) = raw.filter(|raw| *raw != "\"\"").and_then(&read) {
                    return Ok(Some(value));
                }
            }
        }
        Ok(None)
    }

    /// Like [`LenientReader::find`], but fails with `why` if there is no such value.
    pub(super) fn require<T>(
        &self,
        keys: &[&str],
        read: impl Fn(&'a str) -> Option<T>,
        why: IgnoreReason,
    ) -> Result<T, IgnoreReason> {
        self.find(keys, read)?.ok_or(why)
    }

    /// Whether one of `keys` has a value of any type.
    pub(super) fn has(&self, keys: &[&str]) -> Result<bool, IgnoreReason> {
        Ok(self.find(keys, Some)?.is_some())
    }

    /// Reads a master or worker id from the first usable key.
    pub(super) fn id(&self, keys: &[&str]) -> Result<Option<ServerId>, IgnoreReason> {
        self.find(keys, id)
    }

    /// Reads an address from one of the keys in `whole`, or else from separate host and port fields.
    pub(super) fn address(
        &self,
        whole: &[&str],
        host_port_keys: &[(&str, &str)],
    ) -> Result<Option<Address>, IgnoreReason> {
        if let Some(address) = self.find(whole, address)? {
            return Ok(Some(address));
        }
        for (host_key, port_key) in host_port_keys {
            if let (Some(host), Some(port)) = (self.find(&[host_key], host)?, self.find(&[port_key], port)?) {
                return Ok(Some(Address { host, port }));
            }
        }
        Ok(None)
    }
}

/// The text of a string, or a number as written.
pub(super) fn text(raw: &str) -> Option<Cow<'_, str>> {
    match raw.as_bytes().first()? {
        b'"' => string(raw),
        b'0'..=b'9' | b'-' => Some(Cow::Borrowed(raw)),
        _ => None,
    }
}

/// The id of a master or of a worker.
pub(super) fn id(raw: &str) -> Option<ServerId> {
    text(raw).and_then(ServerId::new)
}

/// A whole number that is not negative. It may be a string, and may end in a fraction of zeros, as in `2.0`.
pub(super) fn integer(raw: &str) -> Option<u64> {
    let text = text(raw)?;
    let text = text.trim();
    let text = match text.split_once('.') {
        Some((whole, zeros)) if !zeros.is_empty() && zeros.bytes().all(|byte| byte == b'0') => whole,
        _ => text,
    };
    // Rust accepts a leading plus sign, but JSON does not.
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn host(raw: &str) -> Option<Host> {
    text(raw)?.parse().ok()
}

pub(super) fn port(raw: &str) -> Option<u16> {
    integer(raw).and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// An address: a string `host:port`, or an object with `ip` and `port`.
pub(super) fn address(raw: &str) -> Option<Address> {
    if raw.starts_with('{') {
        return LenientReader::read(raw)?
            .address(&[], &[("ip", "port"), ("host", "port"), ("address", "port")])
            .ok()?;
    }
    text(raw)?.trim().parse().ok()
}

/// Reads up to `max` items of a list. A single worker is treated as a one-item list.
pub(super) fn list(raw: &str, max: usize) -> Option<Vec<&str>> {
    if raw.starts_with(['"', '{']) {
        return worker(raw).map(|_| vec![raw]);
    }
    let items: Vec<&RawValue> = serde_json::from_str(raw).ok()?;
    Some(items.into_iter().take(max).map(RawValue::get).collect())
}

/// The worker IDs among the first `max` items of a list. An item without a valid ID is left out.
pub(super) fn ids(raw: &str, max: usize) -> Option<Vec<ServerId>> {
    Some(list(raw, max)?.into_iter().filter_map(worker).collect())
}

/// Reads a worker id from a list item, which is either the id itself or an object that contains it.
pub(super) fn worker(raw: &str) -> Option<ServerId> {
    if !raw.starts_with('{') {
        return id(raw);
    }
    LenientReader::read(raw)?.id(&["id", "worker_uuid", "worker_id"]).ok()?
}
