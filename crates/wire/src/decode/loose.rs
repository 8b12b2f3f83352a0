//! Reads the fields of foreign programs, which vary in form.
//!
//! Keys may have any letter case, and may be in the payload or beside it. Numbers may be strings. An address may be one field or two.
//!
//! No error is sent in reply. A missing or invalid field is described in one sentence for the log.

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

    /// The first of `keys` that is present, as the ID of a master or a worker. An invalid one counts as absent.
    pub(super) fn id(&self, keys: &[&str]) -> Result<Option<ServerId>, Why> {
        Ok(self.value(keys)?.and_then(id))
    }

    /// The value of the first of `keys` that is present, as written.
    pub(super) fn value(&self, keys: &[&str]) -> Result<Option<&'a str>, Why> {
        for key in keys {
            for parts in &self.0 {
                if let Some(raw) = parts.any_case(key).map_err(|Twice| STANDS_TWICE)? {
                    return Ok(Some(raw));
                }
            }
        }
        Ok(None)
    }

    /// Reads the first of `keys` that is present. Fails with `why` if `read` returns `None`.
    pub(super) fn maybe<T>(
        &self,
        keys: &[&str],
        read: impl FnOnce(&'a str) -> Option<T>,
        why: Why,
    ) -> Result<Option<T>, Why> {
        self.value(keys)?.map(|raw| read(raw).ok_or(why)).transpose()
    }

    /// Like [`Loose::maybe`], but also fails with `why` if none of `keys` is present.
    pub(super) fn need<T>(&self, keys: &[&str], read: impl FnOnce(&'a str) -> Option<T>, why: Why) -> Result<T, Why> {
        self.maybe(keys, read, why)?.ok_or(why)
    }

    /// The first valid address among the fields `whole`, or else among the pairs of host and port in `halves`.
    ///
    /// An invalid address counts as absent.
    pub(super) fn address(&self, whole: &[&str], halves: &[(&str, &str)]) -> Result<Option<Address>, Why> {
        for key in whole {
            if let Some(address) = self.value(&[key])?.and_then(address) {
                return Ok(Some(address));
            }
        }
        for (host, port) in halves {
            if let (Some(host), Some(port)) = (self.value(&[host])?, self.value(&[port])?)
                && let (Some(host), Some(port)) = (text(host).and_then(|text| text.parse().ok()), self::port(port))
            {
                return Ok(Some(Address { host, port }));
            }
        }
        Ok(None)
    }

    /// The first of `keys` that is present, as a port. An invalid port counts as absent.
    pub(super) fn port(&self, keys: &[&str]) -> Result<Option<u16>, Why> {
        Ok(self.value(keys)?.and_then(port))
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

fn port(raw: &str) -> Option<u16> {
    whole(raw).and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// An address: a string `host:port`, or an object with `ip` and `port`.
pub(super) fn address(raw: &str) -> Option<Address> {
    if raw.starts_with('{') {
        let parts = Loose::read(raw)?;
        let host = parts.value(&["ip", "host", "address"]).ok()??;
        let host: Host = text(host)?.parse().ok()?;
        return Some(Address { host, port: parts.port(&["port"]).ok()?? });
    }
    text(raw)?.trim().parse().ok()
}

/// The first items of a list, at most `most`.
pub(super) fn list(raw: &str, most: usize) -> Option<Vec<&str>> {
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
