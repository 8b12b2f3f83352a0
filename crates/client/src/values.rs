//! The client API for the shared key-value store. It splits large values into protocol lines and reassembles them, so
//! callers see only whole values.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::shared::{Change, Entry, KeyPage, Keys, MAX_VALUE_BYTES, Publish, Published, Read, Version, piece};
use mutirao_wire::{Body, ErrorCode};

use super::ask::{AskError as Error, unexpected};
use super::connection::Connection;
use super::event_stream::{EventStream, StreamEvent};
use super::question::{all_pages, question};
use crate::Client;

impl Client {
    /// Sets a shared value of at most 1 MiB. A key has 1 to 128 bytes without control characters.
    ///
    /// When this returns, the master has stored the value, and the other masters receive it soon after. If the
    /// connection is lost, the write may or may not have happened. It is not retried, because it could overwrite a
    /// later write.
    pub fn publish(&mut self, key: &str, value: impl AsRef<[u8]>) -> Result<Version, Error> {
        self.write(key, Some(value.as_ref()), None).map(|(_, version)| version)
    }

    /// Like [`Client::publish`], for a value that expires after `ttl`: 1 ms to 365 days.
    pub fn publish_for(&mut self, key: &str, value: impl AsRef<[u8]>, ttl: Duration) -> Result<Version, Error> {
        self.write(key, Some(value.as_ref()), Some(ttl)).map(|(_, version)| version)
    }

    /// Deletes a shared value everywhere. The key need not exist.
    pub fn delete(&mut self, key: &str) -> Result<Version, Error> {
        self.write(key, None, None).map(|(_, version)| version)
    }

    /// The master's copy of a shared value. `None` if it has none.
    pub fn read(&mut self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.entry(key)?.and_then(|entry| entry.value).map(|value| value.to_vec()))
    }

    /// The keys that begin with `prefix`, in order, without their values.
    pub fn keys(&mut self, prefix: &str) -> Result<Vec<Entry>, Error> {
        let page = |after| Body::Keys(Box::new(Keys { prefix: prefix.to_owned(), after }));
        let (_, pages) = all_pages::<KeyPage>(self.node.allow_failover(), Duration::ZERO, page)?;
        Ok(pages.into_iter().flat_map(|page| page.keys).collect())
    }

    /// Watches the keys that begin with `prefix`. It yields their current values, then [`Change::Current`], and then
    /// each change.
    pub fn watch(&self, prefix: &str) -> Result<Changes, Error> {
        let extract = |body| if let Body::Change(change) = body { Some(*change) } else { None };
        let stream = EventStream::of(self.another_connection(), Body::Watch { prefix: prefix.to_owned() }, extract);
        let reader = Client::from_connection(self.another_connection());
        let (delivered, unconfirmed) = Default::default();
        Ok(Changes { stream: Some(stream.connected()?), reader, delivered, unconfirmed, has_caught_up: false })
    }

    fn another_connection(&self) -> Connection {
        self.node.duplicate()
    }

    /// Sets or deletes a value. Returns the last answer line and the version in it.
    #[doc(hidden)]
    pub fn write(
        &mut self,
        key: &str,
        value: Option<&[u8]>,
        ttl: Option<Duration>,
    ) -> Result<(String, Version), Error> {
        let size = value.map_or(0, <[u8]>::len);
        let mut sent = 0;
        if size > MAX_VALUE_BYTES {
            return Err(Error::ValueTooLong);
        }
        loop {
            let part = value.map(|value| piece(&value[sent..]));
            let offset = sent as u64;
            sent += part.map_or(0, <[u8]>::len);
            let request = Publish { key: key.to_owned(), value: part.map(Into::into), ttl, offset, more: sent < size };
            let (line, answer) =
                question::<Published>(self.node.allow_failover(), Body::Publish(request.into()), Duration::ZERO)?;
            if sent == size {
                let version = answer.version.ok_or_else(|| unexpected(self.node.address(), &line.concat()))?;
                return Ok((line.concat(), version));
            }
        }
    }

    /// Reads a complete value with its metadata.
    #[doc(hidden)]
    pub fn entry(&mut self, key: &str) -> Result<Option<Entry>, Error> {
        let mut value = Vec::new();
        let mut version = None;
        loop {
            let request = Read { key: key.to_owned(), offset: value.len() as u64, whole: false };
            let (line, entry) =
                match question::<Entry>(self.node.allow_failover(), Body::Read(request.into()), Duration::ZERO) {
                    Err(error) if error.is_code(&ErrorCode::NotFound) => return Ok(None),
                    outcome => outcome?,
                };
            if *version.get_or_insert_with(|| entry.version.clone()) != entry.version {
                value = Vec::new();
                version = None;
                continue;
            }
            let part = entry.value.as_deref().unwrap_or_default();
            value.extend_from_slice(part);
            if value.len() as u64 == entry.size {
                return Ok(Some(Entry { value: Some(value.into()), ..entry }));
            } else if part.is_empty() || value.len() as u64 > entry.size {
                return Err(unexpected(self.node.address(), &line.concat()));
            }
        }
    }
}

/// An iterator over changes to shared values. Each change has the complete value, however long it is.
///
/// After an error it reconnects and reports what has changed meanwhile, followed by another [`Change::Current`]. A key
/// that was removed while it was disconnected is reported with its last known version. The iteration ends only after an
/// error about the token or the certificates.
pub struct Changes {
    stream: Option<EventStream<Change>>,
    /// Fetches the values that are too long for the stream.
    reader: Client,
    /// The version of each key that was last delivered to the caller.
    delivered: BTreeMap<String, Version>,
    /// The keys and versions delivered before a reconnection that the new stream has not listed yet. Any that remain
    /// once it has caught up are reported as removed.
    unconfirmed: BTreeMap<String, Version>,
    /// Whether the node has sent `CURRENT`, which is delivered after any missed removals.
    has_caught_up: bool,
}

impl Changes {
    /// Converts a change from the stream into the one to deliver. `None` if the caller already has it.
    fn accept(&mut self, change: Change) -> Result<Option<Change>, Error> {
        match change {
            Change::Current => self.has_caught_up = true,
            // Skip a version that is no newer than the delivered one: a long value is fetched separately, and may be
            // ahead of the stream.
            Change::Published(entry) if self.delivered.get(&entry.key) >= Some(&entry.version) => {}
            Change::Removed { key, version } if self.delivered.get(&key) > Some(&version) => {}
            Change::Removed { ref key, .. } => return Ok(self.delivered.remove(key).map(|_| change)),
            Change::Published(entry) if self.unconfirmed.get(&entry.key) == Some(&entry.version) => {
                self.delivered.extend(self.unconfirmed.remove_entry(&entry.key));
            }
            Change::Published(entry) => {
                let whole = if entry.value.is_some() { Some(entry) } else { self.reader.entry(&entry.key)? };
                let Some(entry) = whole else { return Ok(None) };
                self.unconfirmed.remove(&entry.key);
                self.delivered.insert(entry.key.clone(), entry.version.clone());
                return Ok(Some(Change::Published(entry)));
            }
        }
        Ok(None)
    }
}

impl Iterator for Changes {
    type Item = Result<Change, Error>;

    fn next(&mut self) -> Option<Result<Change, Error>> {
        while !self.has_caught_up {
            match self.stream.as_mut()?.next(Duration::from_secs(3600)) {
                StreamEvent::Connected => self.unconfirmed.extend(std::mem::take(&mut self.delivered)),
                StreamEvent::Nothing => {}
                StreamEvent::Event(change) => match self.accept(change) {
                    Ok(None) => {}
                    Ok(Some(change)) => return Some(Ok(change)),
                    Err(error) => {
                        // Restart the stream, so that it reports this key again.
                        self.stream.as_mut()?.restart();
                        return Some(Err(error));
                    }
                },
                StreamEvent::Lost(error) => {
                    self.stream.take_if(|_| error.is_denied());
                    return Some(Err(error));
                }
            }
        }
        let missed = self.unconfirmed.pop_first();
        self.has_caught_up = missed.is_some();
        Some(Ok(missed.map_or(Change::Current, |(key, version)| Change::Removed { key, version })))
    }
}
