//! The Redis cache tier, which is shared between nodes. One thread owns the connection and makes all requests in order.
//!
//! An entry belongs to four scopes: everything, its service, its method and its parameters. Each scope has a random
//! *generation* in Redis, and invalidating the scope deletes it. A result is stored with the generations from before
//! its call, and is valid only while they are unchanged. So neither a slow call on another node nor a delayed write can
//! undo an invalidation. The server's `run_id` is a fifth generation, because a server may restart from an old
//! snapshot.
//!
//! Redis Cluster can read several keys together only if they are in the same hash slot. Entries are therefore spread
//! over [`SHARDS`] shards by their parameters. Each shard has its own slot and generations, and an invalidation goes to
//! all shards.
//!
//! After a failure, calls bypass Redis until the thread has reconnected. If an invalidation may have been lost, the
//! thread first invalidates everything.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use mutirao_wire::{Json, MAX_JSON_BYTES};
use redis::{ConnectionAddr, RedisResult, cmd, from_redis_value, pipe};

use super::redis_connection::{Redis, RedisConnection, TIMEOUT, exchange};
use super::{CacheFilter, CacheKey, MAX_CACHE_TIME};

/// The number of slots that the cache uses in a Redis Cluster. All nodes must agree on it.
const SHARDS: u8 = 16;

/// A Lua script that does the same as the transaction in [`look_up`], and also returns the server's `run_id`. It is
/// used with Redis Cluster, which can redirect a single script to the right server.
const LOOKUP_SCRIPT: &str = "
    for n = 1, 4 do redis.call('SET', KEYS[n], ARGV[1], 'NX', 'PX', ARGV[n + 1]) end
    return {redis.call('MGET', unpack(KEYS, 1, 4)), redis.call('GET', KEYS[5]), redis.call('PTTL', KEYS[5]),
        redis.call('TIME'), redis.call('INFO', 'server'):match('run_id:(%w+)')}";

/// Time between attempts to connect, and between checks of the connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Calls bypass Redis while this many requests are queued.
const MAX_QUEUED: usize = 256;

/// The version stamps (generations) that Redis had for an entry before a call began, and the expiry time for the call's
/// result.
pub(super) struct GenerationSnapshot {
    generations: String,
    /// When the result expires, in Unix milliseconds on the Redis clock, so that a delayed write cannot extend it.
    expires: u64,
}

pub(super) enum RedisLookup {
    /// A result and its expiry.
    Hit(Json, Instant),
    /// No valid result. The snapshot is `None` if Redis did not answer.
    Miss(Option<GenerationSnapshot>),
}

type RedisRequest = Box<dyn FnOnce(&mut RedisSession) + Send>;

/// A handle to the Redis thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct RedisCache {
    requests: Sender<RedisRequest>,
    health: Arc<RedisHealth>,
}

#[derive(Debug, Default)]
struct RedisHealth {
    is_up: AtomicBool,
    errors: AtomicU64,
}

impl RedisCache {
    /// Starts the thread, and waits briefly for its first attempt to connect.
    pub(super) fn start(redis: Redis) -> io::Result<RedisCache> {
        let (requests, queue) = unbounded();
        let (tried, first_attempt) = bounded::<()>(0);
        let cache = RedisCache { requests, health: Arc::default() };
        let health = Arc::clone(&cache.health);
        let mut session =
            RedisSession { redis, health, connection: None, servers: Vec::new(), is_stale: false, warned_at: None };
        thread::Builder::new().name("redis".into()).spawn(move || {
            session.check();
            // If Redis is down at the start, treat its entries as stale: this node's previous process may have accepted
            // an invalidation that never reached Redis.
            session.is_stale = session.connection.is_none();
            drop(tried);
            session.serve(&queue);
        })?;
        let _ = first_attempt.recv_timeout(TIMEOUT);
        Ok(cache)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.health.is_up.load(Ordering::Relaxed) && self.requests.len() < MAX_QUEUED
    }

    pub(super) fn errors(&self) -> u64 {
        self.health.errors.load(Ordering::Relaxed)
    }

    fn queue(&self, request: impl FnOnce(&mut RedisSession) + Send + 'static) {
        // The thread lives as long as this sender.
        let _ = self.requests.send(Box::new(request));
    }

    /// Looks up a key. `expires` is when a newly computed result would expire.
    pub(super) fn get(&self, key: CacheKey, expires: Instant, callback: impl FnOnce(RedisLookup) + Send + 'static) {
        let queued = Instant::now();
        self.queue(move |session| {
            let ask = || session.request(|link| look_up(link, &key, expires));
            callback((queued.elapsed() < TIMEOUT).then(ask).flatten().unwrap_or(RedisLookup::Miss(None)));
        });
    }

    pub(super) fn put(&self, key: &CacheKey, snapshot: &GenerationSnapshot, result: &Json) {
        if self.is_ready() {
            let key = key.clone();
            let value = format!("{}{result}", snapshot.generations);
            let expires = snapshot.expires;
            self.queue(move |session| _ = session.request(|link| store(link, &key, &value, expires)));
        }
    }

    /// Invalidates the smallest scope that covers the filter. The returned function waits for the confirmation.
    pub(super) fn invalidate(&self, filter: &CacheFilter) -> impl FnOnce() -> bool + use<> {
        let scope: Vec<String> = filter.0.iter().map_while(Clone::clone).collect();
        let (confirm, confirmed) = bounded(1);
        self.queue(move |session| {
            let is_done = session.request(|link| invalidate(link, &scope)).is_some();
            session.is_stale |= !is_done;
            let _ = confirm.send(is_done);
        });
        move || confirmed.recv_timeout(2 * TIMEOUT) == Ok(true)
    }
}

/// The state of the Redis thread.
struct RedisSession {
    redis: Redis,
    health: Arc<RedisHealth>,
    connection: Option<RedisConnection>,
    /// The cluster's servers as of the last connection. They are tried if the server in the URL is down.
    servers: Vec<ConnectionAddr>,
    /// Whether Redis may have missed an invalidation.
    is_stale: bool,
    /// When a failure was last logged.
    warned_at: Option<Instant>,
}

impl RedisSession {
    fn serve(&mut self, queue: &Receiver<RedisRequest>) {
        let mut due = Instant::now() + CHECK_INTERVAL;
        loop {
            let was_connected = self.connection.is_some();
            match queue.recv_deadline(due) {
                Ok(request) => request(self),
                Err(RecvTimeoutError::Timeout) => self.check(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // While disconnected, do not let incoming requests postpone the next attempt to reconnect.
            if was_connected || due <= Instant::now() {
                due = Instant::now() + CHECK_INTERVAL;
            }
        }
    }

    /// Connects, or checks an idle connection.
    fn check(&mut self) {
        if self.connection.is_some() {
            self.request(RedisConnection::ping);
        } else if let Err(error) = self.connect() {
            self.on_error(&error);
        }
    }

    fn connect(&mut self) -> RedisResult<()> {
        let mut link = self.redis.connect(&mut self.servers)?;
        if self.is_stale {
            invalidate(&mut link, &[])?;
        }
        self.connection = Some(link);
        self.is_stale = false;
        self.health.is_up.store(true, Ordering::Relaxed);
        log::debug!("connected to {:?}", self.redis);
        Ok(())
    }

    /// Makes a request. `None` if it fails, or if there is no connection.
    fn request<T>(&mut self, request: impl FnOnce(&mut RedisConnection) -> RedisResult<T>) -> Option<T> {
        request(self.connection.as_mut()?).map_err(|error| self.on_error(&error)).ok()
    }

    fn on_error(&mut self, error: &redis::RedisError) {
        self.connection = None;
        self.health.is_up.store(false, Ordering::Relaxed);
        self.health.errors.fetch_add(1, Ordering::Relaxed);
        if self.warned_at.is_none_or(|warned| warned.elapsed() > Duration::from_secs(60)) {
            self.warned_at = Some(Instant::now());
            let cause = if error.is_timeout() { "no answer in time".to_owned() } else { error.to_string() };
            log::warn!("{:?}: {cause}; results are cached only in memory until Redis works again", self.redis);
        }
    }
}

/// The key prefix of one shard in a cluster. The braces are a hash tag, which selects the slot.
fn shard_prefix(shard: u8) -> String {
    format!("mutirao:{{{shard}}}")
}

/// The key prefix for an entry and its generations.
fn prefix_of(link: &RedisConnection, key: &CacheKey) -> String {
    match link {
        RedisConnection::Single(..) => "mutirao".to_owned(),
        RedisConnection::Cluster(_) => shard_prefix(key.path[2].bytes().fold(0, u8::wrapping_add) % SHARDS),
    }
}

fn generation_key(prefix: &str, scope: &[String]) -> String {
    format!("{prefix}:generation:{}", scope.join(":"))
}

fn result_key(prefix: &str, key: &CacheKey) -> String {
    format!("{prefix}:result:{}:{}", key.path.join(":"), key.version)
}

fn invalidate(link: &mut RedisConnection, scope: &[String]) -> RedisResult<()> {
    let prefixes = match link {
        RedisConnection::Single(..) => vec!["mutirao".to_owned()],
        RedisConnection::Cluster(_) => (0..SHARDS).map(shard_prefix).collect(),
    };
    let mut delete = pipe();
    for prefix in prefixes {
        delete.cmd("DEL").arg(generation_key(&prefix, scope));
    }
    link.execute(&delete)
}

/// Writes a result that expires at `expires`, in Unix milliseconds.
fn store(link: &mut RedisConnection, key: &CacheKey, value: &str, expires: u64) -> RedisResult<()> {
    let prefix = prefix_of(link, key);
    let mut write = pipe();
    write.cmd("SET").arg(result_key(&prefix, key)).arg(value).arg("PXAT").arg(expires);
    write.cmd("PEXPIREAT").arg(generation_key(&prefix, &key.path)).arg(expires);
    link.execute(&write)
}

/// Reads an entry and its generations in one transaction, which also creates the generations that are missing.
fn look_up(link: &mut RedisConnection, key: &CacheKey, expires: Instant) -> RedisResult<RedisLookup> {
    let started_at = Instant::now();
    let fresh = uuid::Uuid::new_v4().simple().to_string();
    let ttl = expires.saturating_duration_since(started_at).as_millis() as u64;
    let prefix = prefix_of(link, key);
    let scopes = [0, 1, 2, 3].map(|parts| generation_key(&prefix, &key.path[..parts]));
    let entry = result_key(&prefix, key);
    // The TTLs of the four generation keys: for everything, the service, the method and the parameters. If one expires,
    // that only causes cache misses. There are few keys of the first three kinds, so they can be kept for long.
    let long = 30 * MAX_CACHE_TIME.as_millis() as u64;
    let ttls = [long, long, long, ttl.max(1)];
    type LookupReplies = (Vec<Option<String>>, Vec<u8>, i64, (u32, u32), String);
    let (generations, value, left, (seconds, micros), run_id): LookupReplies = match link {
        RedisConnection::Single(connection, run_id) => {
            let mut read = pipe();
            read.cmd("MULTI");
            for (scope, ttl) in scopes.iter().zip(ttls) {
                read.cmd("SET").arg(scope).arg(&fresh).arg("NX").arg("PX").arg(ttl);
            }
            read.cmd("MGET").arg(&scopes[..]).cmd("GET").arg(&entry).cmd("PTTL").arg(&entry).cmd("TIME");
            let ((), (), (), (), generations, value, left, time) =
                from_redis_value(exchange(connection, read.cmd("EXEC"))?)?;
            (generations, value, left, time, run_id.clone())
        }
        RedisConnection::Cluster(cluster) => cmd("EVAL")
            .arg(LOOKUP_SCRIPT)
            .arg(5)
            .arg(&scopes[..])
            .arg(&entry)
            .arg(&fresh)
            .arg(&ttls[..])
            .query(&mut **cluster)?,
    };
    let Some(generations) = generations.into_iter().collect::<Option<String>>() else {
        return Ok(RedisLookup::Miss(None));
    };
    let generations = generations + &run_id;
    let text = str::from_utf8(&value).ok().and_then(|value| value.strip_prefix(&generations));
    Ok(match (text.filter(|text| text.len() <= MAX_JSON_BYTES).and_then(Json::new), u32::try_from(left)) {
        // Subtract a millisecond: Redis reports the TTL in whole milliseconds, and the last one may be nearly over.
        (Some(result), Ok(left @ 1..)) => {
            RedisLookup::Hit(result, started_at + Duration::from_millis(u64::from(left) - 1))
        }
        _ => {
            let expires = u64::from(seconds) * 1000 + u64::from(micros) / 1000 + ttl;
            RedisLookup::Miss(Some(GenerationSnapshot { generations, expires }))
        }
    })
}
