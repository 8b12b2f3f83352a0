//! Serves the *shared values*, a key-value store that is replicated among the masters. Handles `PUBLISH`, `READ`,
//! `KEYS`, `WATCH` and `REPLICATE`, and connects the store with gossip and the disk.
//!
//! The node also writes values of its own: *marks*, which record drains and the state of batches, and *tags*, which are
//! the display labels of nodes.
//!
//! Requests on one link take effect in order, so a client can read its own writes without waiting for them to be
//! acknowledged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use mutirao_peers::values::{SharedValues, ValueRefusal, ValueTable};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::shared::{
    Change, Entry, KeyPage, Keys, MAX_TTL, MAX_VALUE_BYTES, PIECE_BYTES, Publish, Published, TAG_PREFIX, is_valid_key,
};
use mutirao_wire::time::Time;
use mutirao_wire::{Body, ControlAnswer, ErrorAnswer, ErrorCode, MAX_QUOTE, OPEN_PREFIX, ServerId, quote};

use super::outbox::stopping_error;
use super::subjects::ValueRequests;

const KEYS_PAGE: usize = 500;
const MAX_WATCHERS: usize = 1024;
const MAX_UPLOADS: usize = 128;

/// Once the store has this many shared values, a master adds no more batch marks or node tags. This leaves half of the
/// capacity to users.
pub(super) const INTERNAL_WRITE_LIMIT: usize = 25_000;

/// The maximum number of requests, over all links, that may wait for an earlier write on their link.
const MAX_HELD: usize = 4096;

/// A chunked upload may be dropped after being idle for this long.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The per-link state of clients that use shared values.
#[derive(Debug, Default)]
pub(super) struct ValueClients {
    /// The client waiting for each pending write, in order, or `None` for the node's own writes. If the write records a
    /// drain, the second element is the answer to send afterwards.
    writers: VecDeque<(Option<Reply>, Option<Box<ControlAnswer>>)>,
    /// The keys of the pending writes that this node has made itself.
    pub(super) internal_writes: BTreeSet<String>,
    pub(super) has_internal_write_failed: bool,
    /// For each link with pending writes: their number, and the requests queued behind them.
    writing: BTreeMap<LinkId, (usize, Vec<(Reply, Body)>)>,
    held: usize,
    /// Each link's upload in progress: the key, the bytes so far, and when the last piece arrived.
    uploads: BTreeMap<LinkId, (String, Vec<u8>, Time)>,
    watchers: BTreeMap<LinkId, ValueWatcher>,
}

/// A `WATCH` client's position in the table's change sequence. Changes are not buffered per client, so a slow reader
/// uses no memory.
#[derive(Debug)]
struct ValueWatcher {
    prefix: String,
    /// The sequence number of the latest change when the watch started. Deletions up to that change are not sent.
    start_sequence: u64,
    sent: u64,
    /// Whether this watcher has been sent `CURRENT`, which tells it that it has caught up.
    is_current: bool,
}

impl ValueRequests<'_> {
    /// Stops waiting for the initial copy of the shared values if no peer can supply it, because each is down or
    /// third-party.
    pub(super) fn check_value_sources(&mut self) {
        if let Some(values) = self.values.as_mut().filter(|values| !values.is_ready())
            && self.gossip.as_ref().is_none_or(|gossip| gossip.members().iter().len() == 1 && !gossip.is_pulling())
            && !self.registry.has_untried_peer()
        {
            values.stop_waiting();
        }
    }

    /// Publishes a member's tag if it has changed, or deletes it if `tag` is empty.
    pub(super) fn publish_tag(&mut self, member: &ServerId, tag: &str, ttl: Option<Duration>, now: Time) {
        let Some(values) = self.values.as_mut() else { return };
        let key = format!("{TAG_PREFIX}{member}");
        let live = values.table().live();
        let present = live.get(key.as_str()).and_then(|record| record.value.as_deref());
        let wanted = (!tag.is_empty()).then_some(tag.as_bytes());
        if present != wanted && is_valid_key(&key) && (present.is_some() || live.len() < INTERNAL_WRITE_LIMIT) {
            // If the write is refused because the disk is lagging, the member has no tag until it restarts.
            let _: Result<(), ValueRefusal> =
                self.value_clients.write_internal(values, &key, wanted.map(Vec::from), ttl, now);
        }
    }

    pub(super) fn on_values_request(&mut self, reply: Reply, request: Body, now: Time) {
        let task = request.task();
        if self.own.stopped {
            return self.outbox.reply_error(&reply, stopping_error(task));
        }
        let is_lease = |name: &str| self.group.as_ref().is_some_and(|group| group.has_lease(name));
        let result = match &mut self.values {
            Some(values) => self.value_clients.serve(values, &is_lease, &reply, request, now),
            None => Err((ErrorCode::NotAMaster, "this node keeps no shared values; ask a master".to_owned())),
        };
        match result {
            Ok(None) => {}
            Ok(Some(answer)) => self.outbox.reply(&reply, answer),
            Err((code, detail)) => self.outbox.reply_error(&reply, ErrorAnswer::new(task, code, detail)),
        }
    }

    /// The next line of a `WATCH`. Call it while the link is writable. After an error, close the link.
    pub(super) fn poll_change(&mut self, link: LinkId, now: Time) -> Option<Body> {
        let values = self.values.as_ref()?;
        let watcher = self.value_clients.watchers.get_mut(&link)?;
        let table = values.table();
        if table.lost > watcher.sent.max(watcher.start_sequence) {
            let detail =
                "this client read the updates too slowly and missed the removal of some values; start watching again";
            return Some(Body::Error(Box::new(ErrorAnswer::new("WATCH", ErrorCode::Busy, detail))));
        }
        let next = table.after(watcher.sent).find(|(number, record)| {
            record.key.starts_with(&watcher.prefix) && (record.value.is_some() || **number > watcher.start_sequence)
        });
        watcher.sent = next.map_or(table.latest, |(number, _)| *number);
        Some(Body::Change(Box::new(match next.map(|(_, record)| record.entry(now)) {
            Some(Entry { key, version, value: None, .. }) => Change::Removed { key, version },
            Some(entry) => {
                Change::Published(Entry { value: entry.value.filter(|it| it.len() <= PIECE_BYTES), ..entry })
            }
            None if !values.is_ready() || std::mem::replace(&mut watcher.is_current, true) => return None,
            None => Change::Current,
        })))
    }

    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        let clients = &mut self.value_clients;
        clients.uploads.remove(&link);
        clients.watchers.remove(&link);
        clients.held -= clients.writing.remove(&link).map_or(0, |(_, held)| held.len());
        if let Some(values) = self.values.as_mut() {
            _ = values.unpin(link);
        }
    }

    /// Answers the clients that waited for the last batch of writes, and serves their queued requests.
    pub(super) fn answer_writers(&mut self, result: &Result<(), String>, now: Time) {
        for record in self.values.as_mut().map(|values| values.on_stored(result.is_ok(), now)).unwrap_or_default() {
            let (reply, control) = self.value_clients.writers.pop_front().expect("each write has a writer");
            let Some(reply) = reply else {
                self.value_clients.internal_writes.remove(&*record.key);
                self.value_clients.has_internal_write_failed |= result.is_err();
                continue;
            };
            if let Some(answer) = control {
                self.outbox.answer_control(&reply, answer, result.as_ref().err());
            } else if let Err(reason) = result {
                let detail = format!("the value is not published: {reason}");
                self.outbox.reply_error(&reply, ErrorAnswer::new("PUBLISH", ErrorCode::StoreFailed, detail));
            } else {
                let key = record.key.to_string();
                let version = Some(record.version.clone());
                self.outbox.reply(
                    &reply,
                    Body::PublishAnswer(Box::new(Published { key, version, size: record.size() as u64 })),
                );
            }
            for (reply, request) in self.value_clients.on_written(reply.link) {
                self.on_values_request(reply, request, now);
            }
        }
    }
}

impl ValueClients {
    /// The links of the watchers for which [`ValueRequests::poll_change`] may have a pending change.
    pub(super) fn watchers_behind(&self, values: Option<&SharedValues>) -> Vec<LinkId> {
        let latest = values.map_or(0, |values| values.table().latest);
        let behind = self.watchers.iter().filter(|(_, it)| it.sent < latest || !it.is_current);
        behind.map(|(link, _)| *link).collect()
    }

    /// Serves a request about shared values. `None` means that the answer comes later.
    fn serve(
        &mut self,
        values: &mut SharedValues,
        is_lease: &dyn Fn(&str) -> bool,
        reply: &Reply,
        request: Body,
        now: Time,
    ) -> Result<Option<Body>, ValueRefusal> {
        if let Some((_, held)) = self.writing.get_mut(&reply.link)
            && !(held.is_empty() && matches!(request, Body::Publish(_)))
        {
            check_limit(self.held, MAX_HELD, "requests are waiting for the disk")?;
            self.held += 1;
            held.push((reply.clone(), request));
            return Ok(None);
        }
        values.expire(now);
        Ok(Some(match request {
            Body::Publish(publish) => return self.publish(values, is_lease, reply, *publish, now),
            Body::Read(mut read) => {
                // Each client that is still submitting a batch has a key that starts with `mutirao.open:NAME:`. If
                // `mutirao.open:NAME` itself does not exist, read one of those keys instead.
                if read.key.starts_with(OPEN_PREFIX)
                    && !values.table().live().contains_key(read.key.as_str())
                    && let Some(mark) = keys_below(values.table(), &read.key).pop()
                {
                    read.key = mark;
                }
                let entry = match read.whole {
                    true => values.table().live().get(read.key.as_str()).map(|record| record.entry(now)),
                    false => values.read(reply.link, &read.key, read.offset, now),
                };
                let hint = if values.is_ready() { "" } else { " yet; this master is still fetching values" };
                let missing =
                    || (ErrorCode::NotFound, format!("there is no value `{}`{hint}", quote(&read.key, MAX_QUOTE)));
                Body::ReadAnswer(Box::new(entry.ok_or_else(missing)?))
            }
            Body::Keys(query) => Body::KeysAnswer(Box::new(page(values.table(), &query, &|_| true, now))),
            Body::Watch { prefix } => {
                if self.watchers.contains_key(&reply.link) {
                    return Err((
                        ErrorCode::WrongState,
                        "this connection is already watching values; open another".to_owned(),
                    ));
                }
                check_limit(self.watchers.len(), MAX_WATCHERS, "clients are already watching values")?;
                self.watchers.insert(
                    reply.link,
                    ValueWatcher { prefix, start_sequence: values.table().latest, sent: 0, is_current: false },
                );
                Body::WatchAnswer
            }
            Body::Replicate(request) => values.on_request(reply.link, &request, now)?,
            _ => unreachable!("only requests about values are routed here"),
        }))
    }

    fn publish(
        &mut self,
        values: &mut SharedValues,
        is_lease: &dyn Fn(&str) -> bool,
        reply: &Reply,
        publish: Publish,
        now: Time,
    ) -> Result<Option<Body>, ValueRefusal> {
        let Publish { key, mut value, ttl, offset, more } = publish;
        let upload = self.uploads.remove(&reply.link).filter(|(begun, ..)| offset > 0 && *begun == key);
        let mut bytes = upload.map(|(_, bytes, _)| bytes).unwrap_or_default();
        let piece = value.as_deref().unwrap_or_default();
        let is_piece = more || offset > 0;
        let bad = |what: &str| Err((ErrorCode::BadField, format!("{what}; nothing is published")));
        if !is_valid_key(&key) {
            return bad("a key must have 1 to 128 bytes without control characters");
        } else if ttl.is_some_and(|ttl| ttl.as_millis() == 0 || ttl > MAX_TTL) {
            return bad("the time to live must be between 1 ms and 365 days");
        } else if value.is_none() && (is_piece || ttl.is_some()) {
            return bad("`DELETE` takes no `TTL_MS`, `OFFSET` or `MORE`");
        } else if offset != bytes.len() as u64 {
            return bad(&format!("`OFFSET` is {offset}, but {} bytes were received on this connection", bytes.len()));
        } else if bytes.len() + piece.len() > MAX_VALUE_BYTES {
            return bad("the value is longer than 1 MiB");
        }
        if is_piece {
            bytes.extend_from_slice(piece);
            if more {
                self.uploads.retain(|_, (.., last)| now < *last + UPLOAD_IDLE_TIMEOUT);
                check_limit(self.uploads.len(), MAX_UPLOADS, "large values are already being uploaded")?;
                let answer = Published { key: key.clone(), version: None, size: bytes.len() as u64 };
                self.uploads.insert(reply.link, (key, bytes, now));
                return Ok(Some(Body::PublishAnswer(Box::new(answer))));
            }
            value = Some(bytes.into());
        }
        // Deleting `mutirao.open:NAME` also deletes the keys below it, one for each client that is still submitting
        // that batch.
        if value.is_none() && key.starts_with(OPEN_PREFIX) {
            for mark in keys_below(values.table(), &key) {
                self.write_internal(values, &mark, None, None, now)?;
            }
        }
        values.publish_with_leases(is_lease, &key, value, ttl, now)?;
        self.await_write(reply, None);
        Ok(None)
    }

    /// Sets or deletes a value on this node's own behalf, with no client to answer.
    pub(super) fn write_internal(
        &mut self,
        values: &mut SharedValues,
        key: &str,
        value: Option<Vec<u8>>,
        ttl: Option<Duration>,
        now: Time,
    ) -> Result<(), ValueRefusal> {
        values.publish(key, value.map(Into::into), ttl, now)?;
        self.writers.push_back((None, None));
        self.internal_writes.insert(key.to_owned());
        Ok(())
    }

    /// Defers the answer to a request until the write that was just accepted is durable.
    pub(super) fn await_write(&mut self, reply: &Reply, control: Option<Box<ControlAnswer>>) {
        self.writers.push_back((Some(reply.clone()), control));
        self.writing.entry(reply.link).or_default().0 += 1;
    }

    /// Records that one of this link's writes has completed. After the last one, returns the queued requests.
    fn on_written(&mut self, link: LinkId) -> Vec<(Reply, Body)> {
        if let Some((writes @ 2.., _)) = self.writing.get_mut(&link) {
            *writes -= 1;
            return Vec::new();
        }
        let (_, held) = self.writing.remove(&link).unwrap_or_default();
        self.held -= held.len();
        held
    }
}

fn check_limit(count: usize, limit: usize, what: &str) -> Result<(), ValueRefusal> {
    if count < limit { Ok(()) } else { Err((ErrorCode::Busy, format!("{limit} {what}; try again later"))) }
}

/// The keys that start with `key` followed by a colon.
pub(super) fn keys_below(table: &ValueTable, key: &str) -> Vec<String> {
    let prefix = format!("{key}:");
    let rest = table.live().range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
    rest.map(|(key, _)| key.to_string()).take_while(|key| key.starts_with(&prefix)).collect()
}

/// A page of the keys that match the query and are `wanted`.
pub(super) fn page(
    table: &ValueTable,
    Keys { prefix, after }: &Keys,
    wanted: &dyn Fn(&str) -> bool,
    now: Time,
) -> KeyPage {
    let after = after.as_deref().filter(|after| *after >= prefix.as_str());
    let rest = table
        .live()
        .range::<str, _>((after.map_or(Bound::Included(prefix.as_str()), Bound::Excluded), Bound::Unbounded));
    let mut rest = rest.take_while(|(key, _)| key.starts_with(prefix)).filter(|(key, _)| wanted(key));
    let keys = rest.by_ref().take(KEYS_PAGE).map(|(_, record)| Entry { value: None, ..record.entry(now) }).collect();
    KeyPage { keys, more: rest.next().is_some() }
}
