//! Caches call results in memory, and also in Redis if that is configured.
//!
//! A call that misses the memory cache gets a [`CacheTicket`], which it needs to store its result. An invalidation
//! removes the entry that the ticket refers to, so a call that was in flight at the time stores nothing. In both tiers,
//! the TTL runs from the start of the call that computed the result.

mod memory;
mod redis;
mod redis_connection;

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use memory::MemoryCache;
use mutirao_state_machine::Run;
use mutirao_wire::{Json, MAX_QUOTE, ServiceName, quote};
use ring::digest::{SHA256, digest};
use serde_json::value::RawValue;

use self::redis::{GenerationSnapshot, RedisCache, RedisLookup};
pub use self::redis_connection::Redis;

/// The maximum TTL of a cached result.
pub(super) const MAX_CACHE_TIME: Duration = Duration::from_secs(24 * 3600);

/// The nesting depth to which JSON parameters are normalised for the cache key. It is limited because each level is
/// parsed separately, on the event loop.
const NORMALISED_LEVELS: u8 = 8;

/// Statistics of a cache since its start. Only calls of methods with a cache time count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheCounts {
    /// Calls that were answered from memory.
    pub memory_hits: u64,
    /// Calls that were answered from Redis.
    pub redis_hits: u64,
    /// Calls that missed the cache and were executed.
    pub misses: u64,
    /// Failed requests to Redis, including attempts to connect.
    pub redis_errors: u64,
}

/// Identifies a result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    /// The service, the method and the [`fingerprint`] of the parameters.
    path: [String; 3],
    /// Distinguishes different programs with the same name.
    version: String,
}

/// Selects entries by the parts of [`CacheKey::path`]. `None` matches everything.
#[derive(Debug, Default)]
pub(super) struct CacheFilter([Option<String>; 3]);

impl CacheFilter {
    /// A filter that matches all entries of a service.
    pub(super) fn service(name: &ServiceName) -> CacheFilter {
        CacheFilter([Some(name.to_string()), None, None])
    }

    /// Reads the PARAMS of `system.invalidate`. The error says what was expected.
    pub(super) fn read(params: &Json) -> Result<CacheFilter, String> {
        let expected = "expected an object with any of `service`, `method` and `params`";
        let members: Option<BTreeMap<String, Option<&RawValue>>> =
            serde_json::from_str(params.as_str()).map_err(|_| format!("PARAMS is not an object; {expected}"))?;
        let mut filter = CacheFilter::default();
        for (key, value) in members.unwrap_or_default() {
            let name = |value: &RawValue| {
                let name =
                    serde_json::from_str(value.get()).ok().filter(|name: &String| ServiceName::new(name).is_some());
                name.ok_or_else(|| format!("PARAMS `{key}` is not a name of 1 to 64 letters, digits, `_` and `-`"))
            };
            match key.as_str() {
                "service" => filter.0[0] = value.map(name).transpose()?,
                "method" => filter.0[1] = value.map(name).transpose()?,
                "params" => filter.0[2] = value.map(|value| fingerprint(value.get())),
                _ => return Err(format!("PARAMS has the key `{}`; {expected}", quote(&key, MAX_QUOTE))),
            }
        }
        Ok(filter)
    }

    fn matches(&self, key: &CacheKey) -> bool {
        self.0.iter().zip(&key.path).all(|(wanted, part)| wanted.as_ref().is_none_or(|wanted| wanted == part))
    }
}

/// Issued on a cache miss, and needed to store that call's result. It becomes invalid if the entry is invalidated or
/// evicted first.
pub(super) struct CacheTicket {
    key: CacheKey,
    /// The id of the call's entry in the memory cache.
    entry: u64,
    expires: Instant,
    /// The version stamps (generations) that Redis had before the call, which reveal any later invalidation. `None` if
    /// Redis did not answer, in which case the result is not stored there.
    snapshot: Option<GenerationSnapshot>,
}

/// The cache of an executor. Its methods do no I/O on the calling thread.
#[derive(Debug, Default)]
pub(super) struct ResultCache {
    memory: Mutex<MemoryCache>,
    redis: Option<RedisCache>,
    memory_hits: AtomicU64,
    redis_hits: AtomicU64,
    misses: AtomicU64,
}

impl ResultCache {
    /// Creates an empty cache. Fails only if the thread for Redis cannot be started.
    pub(super) fn start(redis: Option<Redis>) -> io::Result<ResultCache> {
        Ok(ResultCache { redis: redis.map(RedisCache::start).transpose()?, ..ResultCache::default() })
    }

    fn memory(&self) -> MutexGuard<'_, MemoryCache> {
        self.memory.lock().expect("no holder of this lock panics")
    }

    /// Looks up a call's result in memory. `time` is the TTL of its method.
    pub(super) fn get_from_memory(&self, run: &Run, time: Duration, version: &str) -> Result<Json, Box<CacheTicket>> {
        let path = [run.service.to_string(), run.method.to_string(), fingerprint(run.params.as_str())];
        let key = CacheKey { path, version: version.to_owned() };
        let now = Instant::now();
        let found = self.memory().get(&key, now);
        self.memory_hits.fetch_add(found.is_ok().into(), Ordering::Relaxed);
        found.map_err(|entry| {
            Box::new(CacheTicket { key, entry, expires: now + time.min(MAX_CACHE_TIME), snapshot: None })
        })
    }

    /// Queries Redis after a miss in memory. Invokes `callback` on the Redis thread, or immediately if Redis is
    /// unavailable.
    pub(super) fn get_from_redis(
        self: &Arc<ResultCache>,
        mut ticket: Box<CacheTicket>,
        callback: impl FnOnce(Result<Json, Box<CacheTicket>>) + Send + 'static,
    ) {
        let Some(redis) = self.redis.as_ref().filter(|redis| redis.is_ready()) else { return callback(Err(ticket)) };
        let cache = Arc::clone(self);
        redis.get(ticket.key.clone(), ticket.expires, move |found| match found {
            RedisLookup::Hit(result, expires) => {
                cache.redis_hits.fetch_add(1, Ordering::Relaxed);
                ticket.expires = ticket.expires.min(expires);
                cache.store(&ticket, &result);
                callback(Ok(result));
            }
            RedisLookup::Miss(snapshot) => {
                ticket.snapshot = snapshot;
                callback(Err(ticket));
            }
        });
    }

    pub(super) fn count_miss(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Stores a result, unless its entry was invalidated or evicted since the call began.
    pub(super) fn store(&self, ticket: &CacheTicket, result: &Json) {
        let is_stored = self.memory().put(&ticket.key, ticket.entry, result, ticket.expires);
        if let (true, Some(redis), Some(snapshot)) = (is_stored, &self.redis, &ticket.snapshot) {
            redis.put(&ticket.key, snapshot, result);
        }
    }

    /// Invalidates entries, so that no later call on this node sees them. Returns the number of results removed from
    /// memory and, if Redis is configured, a function that waits up to a second for Redis to confirm.
    pub(super) fn invalidate(&self, filter: &CacheFilter) -> (usize, Option<impl FnOnce() -> bool>) {
        // Queue the invalidation for Redis before clearing the memory cache. Any call that misses the memory cache
        // after that then queries Redis after the invalidation, and so cannot get a stale result.
        let confirmed = self.redis.as_ref().map(|redis| redis.invalidate(filter));
        (self.memory().remove(filter, Instant::now()), confirmed)
    }

    pub(super) fn counts(&self) -> CacheCounts {
        CacheCounts {
            memory_hits: self.memory_hits.load(Ordering::Relaxed),
            redis_hits: self.redis_hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            redis_errors: self.redis.as_ref().map_or(0, RedisCache::errors),
        }
    }
}

/// A hash of parameters that does not depend on white space, escapes or the order of keys.
fn fingerprint(json: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, normalised(json.trim(), NORMALISED_LEVELS).as_bytes()))
}

/// Normalises JSON to a depth of `levels`. Numbers keep their text, because parsing would make long ones equal.
fn normalised(json: &str, levels: u8) -> String {
    let inner = |value: &RawValue| normalised(value.get(), levels - 1);
    let text = match json.as_bytes().first() {
        Some(b'{') if levels > 0 => serde_json::from_str(json).ok().map(|members: BTreeMap<String, &RawValue>| {
            let members = members.iter().map(|(key, value)| format!("{}:{}", Json::string(key), inner(value)));
            format!("{{{}}}", members.collect::<Vec<_>>().join(","))
        }),
        Some(b'[') if levels > 0 => serde_json::from_str(json)
            .ok()
            .map(|items: Vec<&RawValue>| format!("[{}]", items.into_iter().map(inner).collect::<Vec<_>>().join(","))),
        Some(b'"') => serde_json::from_str(json).ok().map(|text: String| Json::string(&text).to_string()),
        _ => None,
    };
    text.unwrap_or_else(|| json.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_equal_by_value_and_numbers_by_every_digit() {
        assert_eq!(
            fingerprint(r#" {"b": [{"y":1, "x":"\u00e9"}], "a":2}"#),
            fingerprint(r#"{"a":2,"b":[{"x":"é","y":1}]}"#)
        );
        let deep = |inside| format!("{}{inside}{}", "[".repeat(20_000), "]".repeat(20_000));
        for (one, other) in [
            ("[123456789012345678901]", "[123456789012345678902]"),
            ("[1,2]", "[2,1]"),
            (r#"["a","b"]"#, r#"["a\",\"b"]"#),
            (r#""\ud800""#, r#""\ud801""#),
            (&deep(1), &deep(2)),
        ] {
            assert_ne!(fingerprint(one), fingerprint(other));
        }
    }
}
