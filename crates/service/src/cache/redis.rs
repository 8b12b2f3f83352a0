//! The cache in Redis, which nodes share. One thread owns the connection and makes all requests, in order.
//!
//! An entry belongs to four scopes: everything, its service, its method and its parameters. Each scope has a random
//! *generation* in Redis, and invalidating the scope deletes it. A result is stored with the generations from before its
//! call, and is valid only while they are unchanged. So neither a slow call on another node nor a delayed write can undo an
//! invalidation. The server's `run_id` is a fifth generation, because a server may restart from an old snapshot.
//!
//! After a failure, calls bypass Redis until the thread has reconnected. If an invalidation may have been lost, the thread
//! first invalidates everything.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};
use mutirao_wire::{Json, MAX_JSON_BYTES};
use redis::{
    Client, Connection, InfoDict, IntoConnectionInfo, Pipeline, RedisResult, Value, cmd, from_redis_value, pipe,
};

use super::{Filter, Key, MAX_CACHE_TIME};

/// Time limit for a request, and for the wait of a lookup in the queue.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Time between attempts to connect, and between checks of the connection.
const PAUSE: Duration = Duration::from_secs(1);

/// Calls bypass Redis while this many requests are queued.
const MAX_QUEUED: usize = 256;

/// The address and credentials of a Redis server, version 6.2 or later. `Debug` shows only the address.
#[derive(Clone)]
pub struct Redis(Client);

impl Redis {
    /// Reads a URL such as `redis://host:6379/0`, without connecting. `password` replaces the one in the URL.
    ///
    /// # Errors
    /// The URL is invalid or asks for TLS. The error does not quote it, because it may contain a password.
    pub fn new(url: &str, password: Option<String>) -> io::Result<Redis> {
        let client = url.into_connection_info().and_then(|info| {
            let mut settings = info.redis_settings().clone().set_skip_set_lib_name();
            if let Some(password) = password {
                settings = settings.set_password(password);
            }
            Client::open(info.set_redis_settings(settings))
        });
        let detail = match url.starts_with("rediss:") {
            true => "TLS to Redis (rediss://) is not supported",
            false => "the Redis URL is invalid; expected redis://HOST[:PORT][/DATABASE] or unix:///PATH",
        };
        client.map(Redis).map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, detail))
    }
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Redis at {}", self.0.get_connection_info().addr())
    }
}

/// What Redis said before a call began.
pub(super) struct Stamp {
    generations: String,
    /// When the result expires, in milliseconds since 1970 on the clock of Redis. A delayed write cannot extend it.
    expires: u64,
}

pub(super) enum Lookup {
    /// A result and its expiry.
    Hit(Json, Instant),
    /// Has no stamp if Redis did not answer.
    Miss(Option<Stamp>),
}

type Request = Box<dyn FnOnce(&mut Session) + Send>;

/// The handle of the thread. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct RedisCache {
    requests: Sender<Request>,
    health: Arc<Health>,
}

#[derive(Debug, Default)]
struct Health {
    is_up: AtomicBool,
    errors: AtomicU64,
}

impl RedisCache {
    /// Starts the thread, and waits briefly for its first attempt to connect.
    pub(super) fn start(redis: Redis) -> io::Result<RedisCache> {
        let ((requests, queue), (tried, first_attempt)) = (unbounded(), bounded::<()>(0));
        let cache = RedisCache { requests, health: Arc::default() };
        let health = Arc::clone(&cache.health);
        let mut session = Session { redis, health, connection: None, is_stale: false, warned: None };
        thread::Builder::new().name("redis".into()).spawn(move || {
            session.check();
            // The previous process of this node may have accepted an invalidation during the same outage.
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

    fn queue(&self, request: impl FnOnce(&mut Session) + Send + 'static) {
        // The thread lives as long as this sender.
        let _ = self.requests.send(Box::new(request));
    }

    /// Looks up a key. `expires`: when a new result would expire.
    pub(super) fn get(&self, key: Key, expires: Instant, then: impl FnOnce(Lookup) + Send + 'static) {
        let queued = Instant::now();
        self.queue(move |session| {
            let ask = || session.ask(|connection, run_id| look_up(connection, run_id, &key, expires));
            then((queued.elapsed() < TIMEOUT).then(ask).flatten().unwrap_or(Lookup::Miss(None)));
        });
    }

    pub(super) fn put(&self, key: &Key, stamp: &Stamp, result: &Json) {
        if self.is_ready() {
            let (mut write, value) = (pipe(), format!("{}{result}", stamp.generations));
            write.cmd("SET").arg(result_key(key)).arg(value).arg("PXAT").arg(stamp.expires);
            write.cmd("PEXPIREAT").arg(generation_key(&key.path)).arg(stamp.expires);
            self.queue(move |session| _ = session.ask(|connection, _| exchange(connection, &write)));
        }
    }

    /// Invalidates the smallest scope that covers the filter. The returned function waits for the confirmation.
    pub(super) fn invalidate(&self, filter: &Filter) -> impl FnOnce() -> bool + use<> {
        let scope: Vec<String> = filter.0.iter().map_while(Clone::clone).collect();
        let (confirm, confirmed) = bounded(1);
        self.queue(move |session| {
            let is_done = session.ask(|connection, _| invalidate(connection, &scope)).is_some();
            session.is_stale |= !is_done;
            let _ = confirm.send(is_done);
        });
        move || confirmed.recv_timeout(2 * TIMEOUT) == Ok(true)
    }
}

/// The state of the thread.
struct Session {
    redis: Redis,
    health: Arc<Health>,
    /// The connection, and the `run_id` of its server.
    connection: Option<(Connection, String)>,
    /// Whether Redis may have missed an invalidation.
    is_stale: bool,
    /// When a failure was last logged.
    warned: Option<Instant>,
}

impl Session {
    fn serve(&mut self, queue: &Receiver<Request>) {
        let mut due = Instant::now() + PAUSE;
        loop {
            let was_connected = self.connection.is_some();
            match queue.recv_deadline(due) {
                Ok(request) => request(self),
                Err(RecvTimeoutError::Timeout) => self.check(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // Requests during an outage do not postpone the next attempt.
            if was_connected || due <= Instant::now() {
                due = Instant::now() + PAUSE;
            }
        }
    }

    /// Connects, or checks an idle connection.
    fn check(&mut self) {
        if self.connection.is_some() {
            self.ask(|connection, _| cmd("PING").exec(connection));
        } else if let Err(error) = self.connect() {
            self.failed(&error);
        }
    }

    fn connect(&mut self) -> RedisResult<()> {
        let mut connection = self.redis.0.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        let info: InfoDict = cmd("INFO").arg("server").query(&mut connection)?;
        let run_id = info.get("run_id").ok_or_else(|| io::Error::other("its INFO has no run_id"))?;
        if self.is_stale {
            invalidate(&mut connection, &[])?;
        }
        (self.connection, self.is_stale) = (Some((connection, run_id)), false);
        self.health.is_up.store(true, Ordering::Relaxed);
        log::debug!("connected to {:?}", self.redis);
        Ok(())
    }

    /// Makes a request. `None` if it fails, or if there is no connection.
    fn ask<T>(&mut self, request: impl FnOnce(&mut Connection, &str) -> RedisResult<T>) -> Option<T> {
        let (connection, run_id) = self.connection.as_mut()?;
        request(connection, run_id).map_err(|error| self.failed(&error)).ok()
    }

    fn failed(&mut self, error: &redis::RedisError) {
        self.connection = None;
        self.health.is_up.store(false, Ordering::Relaxed);
        self.health.errors.fetch_add(1, Ordering::Relaxed);
        if self.warned.is_none_or(|warned| warned.elapsed() > Duration::from_secs(60)) {
            self.warned = Some(Instant::now());
            let cause = if error.is_timeout() { "no answer in time".to_owned() } else { error.to_string() };
            log::warn!("{:?}: {cause}; results are cached only in memory until it works again", self.redis);
        }
    }
}

fn generation_key(scope: &[String]) -> String {
    format!("mutirao:generation:{}", scope.join(":"))
}

fn result_key(key: &Key) -> String {
    format!("mutirao:result:{}:{}", key.path.join(":"), key.version)
}

fn invalidate(connection: &mut Connection, scope: &[String]) -> RedisResult<()> {
    cmd("DEL").arg(generation_key(scope)).exec(connection)
}

/// Sends commands and returns the last reply. Stops at the first error, whereas [`Pipeline::query`] would wait for the
/// timeout once for each command.
fn exchange(connection: &mut Connection, commands: &Pipeline) -> RedisResult<Value> {
    connection.send_packed_command(&commands.get_packed_pipeline())?;
    commands.cmd_iter().try_fold(Value::Nil, |_, _| connection.recv_response()?.extract_error())
}

/// Reads an entry and its generations in one transaction, which also creates the generations that are missing.
fn look_up(connection: &mut Connection, run_id: &str, key: &Key, expires: Instant) -> RedisResult<Lookup> {
    let (asked, fresh) = (Instant::now(), uuid::Uuid::new_v4().simple().to_string());
    let life = expires.saturating_duration_since(asked).as_millis() as u64;
    let scopes = [0, 1, 2, 3].map(|parts| generation_key(&key.path[..parts]));
    // A generation that expires only causes misses. The wide ones are few, so they may stay long.
    let long = 30 * MAX_CACHE_TIME.as_millis() as u64;
    let mut read = pipe();
    read.cmd("MULTI");
    for (scope, life) in scopes.iter().zip([long, long, long, life.max(1)]) {
        read.cmd("SET").arg(scope).arg(&fresh).arg("NX").arg("PX").arg(life);
    }
    read.cmd("MGET").arg(&scopes[..]).cmd("GET").arg(result_key(key)).cmd("PTTL").arg(result_key(key)).cmd("TIME");
    type Replies = ((), (), (), (), Vec<Option<String>>, Vec<u8>, i64, (u32, u32));
    let (.., generations, value, left, (seconds, micros)): Replies =
        from_redis_value(exchange(connection, read.cmd("EXEC"))?)?;
    let Some(generations) = generations.into_iter().collect::<Option<String>>() else { return Ok(Lookup::Miss(None)) };
    let generations = generations + run_id;
    let text = str::from_utf8(&value).ok().and_then(|value| value.strip_prefix(&generations));
    Ok(match (text.filter(|text| text.len() <= MAX_JSON_BYTES).and_then(Json::new), u32::try_from(left)) {
        // Redis counts whole milliseconds, so the last one may be nearly over.
        (Some(result), Ok(left @ 1..)) => Lookup::Hit(result, asked + Duration::from_millis(u64::from(left) - 1)),
        _ => {
            let expires = u64::from(seconds) * 1000 + u64::from(micros) / 1000 + life;
            Lookup::Miss(Some(Stamp { generations, expires }))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_appear_neither_in_debug_output_nor_in_errors() {
        let redis = Redis::new("redis://me:hidden@127.0.0.1:1/2", Some("hidden".to_owned())).unwrap();
        assert_eq!(format!("{redis:?}"), "Redis at 127.0.0.1:1");
        for url in ["hidden", "http://:hidden@localhost", "redis://localhost/hidden", "rediss://:hidden@localhost"] {
            assert!(!format!("{:?}", Redis::new(url, None).unwrap_err()).contains("hidden"));
        }
    }
}
