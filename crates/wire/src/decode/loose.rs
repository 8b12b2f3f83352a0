//! Reads the fields of foreign programs, which vary in form.
//!
//! Keys may have any letter case, and may be in the payload or beside it. Numbers may be strings. An address may be one
//! field or two.
//!
//! An empty, null or unusable field counts as absent, so the next key that may hold the value is tried. No error is
//! sent in reply: a required field that is absent is described in one sentence for the log.

use std::borrow::Cow;

use serde_json::value::RawValue;

use crate::declaration::parts::{Parts, Twice, string};
use crate::{Address, Host, ServerId};

/// What is wrong with a line, as a sentence for the log.
pub(crate) type Why = &'static str;

/// Said of a line in which a field stands twice.
pub(super) const STANDS_TWICE: Why = "a field stands twice in it";

/// The objects that may have a field, in the order in which to look: a payload comes before the object around it.
pub(super) struct Loose<'a>(pub(super) Vec<Parts<'a>>);

impl<'a> Loose<'a> {
    /// The fields of one object. `None` if the text is no object.
    pub(super) fn read(text: &'a str) -> Option<Loose<'a>> {
        Some(Loose(vec![Parts::read(text).ok()?]))
    }

    /// The first value of `keys` that `read` accepts.
    pub(super) fn maybe<T>(&self, keys: &[&str], read: impl Fn(&'a str) -> Option<T>) -> Result<Option<T>, Why> {
        for key in keys {
            for parts in &self.0 {
                let raw = parts.any_case(key).map_err(|Twice| STANDS_TWICE)?;
                if let Some(value) = raw.filter(|raw| *raw != "\"\"").and_then(&read) {
                    return Ok(Some(value));
                }
            }
        }
        Ok(None)
    }

    /// Like [`Loose::maybe`], but fails with `why` if there is no such value.
    pub(super) fn need<T>(&self, keys: &[&str], read: impl Fn(&'a str) -> Option<T>, why: Why) -> Result<T, Why> {
        self.maybe(keys, read)?.ok_or(why)
    }

    /// Whether one of `keys` has a value of any type.
    pub(super) fn has(&self, keys: &[&str]) -> Result<bool, Why> {
        Ok(self.maybe(keys, Some)?.is_some())
    }

    /// The ID of a master or a worker.
    pub(super) fn id(&self, keys: &[&str]) -> Result<Option<ServerId>, Why> {
        self.maybe(keys, id)
    }

    /// The first address among the fields `whole`, or else among the pairs of host and port in `halves`.
    pub(super) fn address(&self, whole: &[&str], halves: &[(&str, &str)]) -> Result<Option<Address>, Why> {
        if let Some(address) = self.maybe(whole, address)? {
            return Ok(Some(address));
        }
        for (host_key, port_key) in halves {
            if let (Some(host), Some(port)) = (self.maybe(&[host_key], host)?, self.maybe(&[port_key], port)?) {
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
pub(super) fn whole(raw: &str) -> Option<u64> {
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
    whole(raw).and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// An address: a string `host:port`, or an object with `ip` and `port`.
pub(super) fn address(raw: &str) -> Option<Address> {
    if raw.starts_with('{') {
        return Loose::read(raw)?.address(&[], &[("ip", "port"), ("host", "port"), ("address", "port")]).ok()?;
    }
    text(raw)?.trim().parse().ok()
}

/// The first items of a list, at most `most`. A single worker counts as a list of one.
pub(super) fn list(raw: &str, most: usize) -> Option<Vec<&str>> {
    if raw.starts_with(['"', '{']) {
        return worker(raw).map(|_| vec![raw]);
    }
    let items: Vec<&RawValue> = serde_json::from_str(raw).ok()?;
    Some(items.into_iter().take(most).map(RawValue::get).collect())
}

/// The worker IDs among the first `most` items of a list. An item without a valid ID is left out.
pub(super) fn ids(raw: &str, most: usize) -> Option<Vec<ServerId>> {
    Some(list(raw, most)?.into_iter().filter_map(worker).collect())
}

/// The ID of a worker in a list. The item is the ID itself, or an object that has it.
pub(super) fn worker(raw: &str) -> Option<ServerId> {
    if !raw.starts_with('{') {
        return id(raw);
    }
    Loose::read(raw)?.id(&["id", "worker_uuid", "worker_id"]).ok()?
}
