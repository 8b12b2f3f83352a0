//! Tests the result cache: in a single executor, across a cluster, and with Redis, including Redis failures.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use mutirao_runtime::{Services, ServicesAtRest};
use mutirao_service::{CacheCounts, Context, ExecutorConfig, Failure, Redis, Report, Service};
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::{Json, ServiceName, ServiceOffer, Stream, Watch};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::broadcast::{broadcast, peer_of};
use crate::support::farm::{TestMaster, worker_command};
use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait::sleep;
use crate::support::{DEADLINE, wait_for, wait_until};

/// The cache TTL of `count.brief`.
const BRIEF: Duration = Duration::from_millis(1000);

/// Returns a number that is unique within this test process.
fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, SeqCst)
}

/// The service `count`, which never gives the same result twice. `held` sets the flag and waits until it is cleared.
struct CounterService(Arc<AtomicBool>);

impl Service for CounterService {
    fn offer(&self) -> ServiceOffer {
        ServiceOffer { name: ServiceName::new("count").unwrap(), methods: Vec::new(), idempotent: Vec::new() }
    }

    fn call(&self, method: &str, _: &Value, _: &Context) -> Result<Value, Failure> {
        if method == "held" {
            self.0.store(true, SeqCst);
            wait_until("the release of the call", || !self.0.load(SeqCst));
        }
        if method == "fail" { Err(Failure::refused(unique().to_string())) } else { Ok(json!(unique())) }
    }

    fn is_cheap(&self, method: &str) -> bool {
        method == "cheap"
    }

    fn cache_time(&self, method: &str) -> Option<Duration> {
        (method != "plain").then_some(if method == "brief" { BRIEF } else { Duration::MAX })
    }
}

struct Outcomes(Sender<Outcome>);

impl Report for Outcomes {
    fn finished(&self, _: RunId, outcome: Outcome) {
        let _ = self.0.send(outcome);
    }
    fn printed(&self, _: RunId, _: Stream, _: Vec<u8>, _: Option<u64>) {}
    fn offers(&self, _: Vec<ServiceOffer>) {}
}

/// A service executor with a result cache, standing in for one node.
struct CachingExecutor {
    services: Box<dyn Services>,
    outcomes: Receiver<Outcome>,
    held: Arc<AtomicBool>,
}

impl CachingExecutor {
    fn start(server: Option<&RedisServer>) -> CachingExecutor {
        let url = server.map(|server| format!("redis://127.0.0.1:{}", server.port));
        CachingExecutor::with(url.map(|url| Redis::new(&url, Some("sesame".to_owned())).unwrap()))
    }

    fn with(redis: Option<Redis>) -> CachingExecutor {
        let mut config = ExecutorConfig::default();
        let held = Arc::default();
        let (sender, outcomes) = unbounded();
        config.services.push(Box::new(CounterService(Arc::clone(&held))));
        let config: Box<dyn ServicesAtRest> = match redis {
            Some(redis) => Box::new(config.with_redis(redis)),
            None => Box::new(config),
        };
        CachingExecutor { services: config.start(Arc::new(Outcomes(sender))).unwrap(), outcomes, held }
    }

    fn begin(&self, service: &str, method: &str, params: &Value) -> RunId {
        let [service, method] = [service, method].map(|name| ServiceName::new(name).unwrap());
        let run = RunId(unique());
        let params = Json::of(params);
        self.services.run(Run {
            run,
            service,
            method,
            params,
            timeout: DEADLINE,
            attempt: None,
            output: Watch::No,
            files: None,
        });
        run
    }

    fn end(&self) -> Result<Value, String> {
        match self.outcomes.recv_timeout(DEADLINE).unwrap() {
            Outcome::Ok(result) => Ok(result.value()),
            Outcome::Failed { detail, .. } => Err(detail),
        }
    }

    fn count(&self, method: &str, params: u64) -> Value {
        self.begin("count", method, &json!(params));
        self.end().unwrap()
    }

    fn invalidate(&self, filter: &Value) -> Value {
        self.begin("system", "invalidate", filter);
        self.end().unwrap()
    }

    /// Runs `action` while a call to `count.held` is in progress. Fails if the call is answered from the cache.
    fn during_a_call(&self, action: impl FnOnce(RunId)) -> Value {
        let run = self.begin("count", "held", &json!(0));
        wait_until("the call to reach the service", || self.held.load(SeqCst));
        action(run);
        self.held.store(false, SeqCst);
        self.end().unwrap_or_default()
    }

    /// Waits until Redis has handled all earlier requests of this node.
    fn sync(&self) {
        wait_until("Redis", || self.invalidate(&json!({"service": "other"}))["REDIS"] == "done");
    }

    /// Computes results until `other` gets one as a Redis cache hit. Returns its parameters and the result.
    fn share(&self, other: &CachingExecutor) -> (u64, Value) {
        wait_for("a hit in Redis", || {
            let params = unique();
            let result = self.count("a", params);
            self.sync();
            (other.count("a", params) == result).then_some((params, result))
        })
    }
}

/// A Redis server with a password.
struct RedisServer {
    process: TestProcess,
    port: u16,
    directory: Arc<tempfile::TempDir>,
}

impl RedisServer {
    fn start() -> RedisServer {
        RedisServer::start_on(free_port(), Arc::new(tempfile::tempdir().unwrap()))
    }

    fn start_on(port: u16, directory: Arc<tempfile::TempDir>) -> RedisServer {
        RedisServer::start_with(port, directory, "")
    }

    /// Starts Redis with the additional space-separated options in `more`.
    fn start_with(port: u16, directory: Arc<tempfile::TempDir>, more: &str) -> RedisServer {
        let options = ["--bind", "127.0.0.1", "--port", &port.to_string(), "--requirepass", "sesame", "--save", ""];
        let mut command = Command::new("redis-server");
        let process =
            TestProcess::spawn(command.args(options).args(more.split_whitespace()).current_dir(directory.path()));
        wait_until("Redis to start", || process.stdout.text().contains("Ready to accept"));
        RedisServer { process, port, directory }
    }

    fn url(&self) -> String {
        format!("redis://:sesame@127.0.0.1:{}", self.port)
    }

    fn ask<T: redis::FromRedisValue>(&self, command: &str) -> T {
        self.try_ask(command).unwrap()
    }

    fn try_ask<T: redis::FromRedisValue>(&self, command: &str) -> redis::RedisResult<T> {
        let words: Vec<&str> = command.split(' ').collect();
        redis::cmd(words[0]).arg(&words[1..]).query(&mut redis::Client::open(self.url())?)
    }
}

#[test]
fn only_results_of_methods_with_a_cache_time_are_reused() {
    let node = CachingExecutor::start(None);
    assert_eq!(node.count("a", 1), node.count("a", 1));
    assert_eq!(node.count("cheap", 1), node.count("cheap", 1));
    assert_ne!(node.count("a", 1), node.count("a", 2));
    assert_ne!(node.count("plain", 1), node.count("plain", 1));
    let fail = || {
        node.begin("count", "fail", &Value::Null);
        node.end().unwrap_err()
    };
    assert_ne!(fail(), fail());
    assert_eq!(node.services.cache_counts(), CacheCounts { memory_hits: 3, misses: 5, ..CacheCounts::default() });
}

#[test]
fn an_invalidation_drops_what_it_names_and_refuses_bad_filters() {
    let node = CachingExecutor::start(None);
    let results = || [node.count("a", 1), node.count("a", 2), node.count("b", 1)];
    for (filter, dropped) in [
        (Value::Null, vec![0, 1, 2]),
        (json!({"service": "other"}), vec![]),
        (json!({"service": "count", "method": "a", "params": null}), vec![0, 1]),
        (json!({"service": "count", "method": "a", "params": 2}), vec![1]),
        (json!({"params": 1}), vec![0, 2]),
    ] {
        let before = results();
        assert_eq!(node.invalidate(&filter), json!({"REMOVED": dropped.len(), "REDIS": "none"}));
        assert_eq!((0..3).filter(|at| before[*at] != results()[*at]).collect::<Vec<_>>(), dropped, "{filter}");
    }
    for (filter, cause) in [(json!(1), "not an object"), (json!({"x": 1}), "`x`"), (json!({"method": "*"}), "`method`")]
    {
        node.begin("system", "invalidate", &filter);
        assert!(node.end().unwrap_err().contains(cause), "{filter}");
    }
}

#[test]
fn a_call_that_was_stopped_or_invalidated_stores_nothing() {
    let node = CachingExecutor::start(None);
    node.during_a_call(|_| drop(node.invalidate(&Value::Null)));
    node.during_a_call(|run| node.services.stop(run));
    let kept = node.during_a_call(|_| drop(node.invalidate(&json!({"method": "other"}))));
    assert_eq!(node.count("held", 0), kept);
}

/// A service program that answers with its PID, the request id, and which secrets are in its environment.
const PROGRAM: &str = r#"while read -r line; do id=${line#*:\"}; id=${id%%\"*}
echo "{\"ID\":\"$id\",\"RESULT\":[$$,$id,\"${NODE_TOKEN+token}${NODE_REDIS_URL+url}\"]}"; done
"#;

#[test]
fn results_of_a_program_last_until_a_broadcast_or_a_reload_and_it_gets_no_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let manifest = "name = 'p'\ncommand = ['sh', 'p.sh']\nmethods = ['run']\n[cache]\nrun = '1h'\n";
    fs::write(directory.path().join("p.toml"), manifest).unwrap();
    fs::write(directory.path().join("p.sh"), PROGRAM).unwrap();
    let master = TestMaster::start(&[]);
    let options = ["--allow-exec", "--services", directory.path().to_str().unwrap()];
    let absent = format!("redis://:sesame@127.0.0.1:{}", free_port());
    let mut command = worker_command(&master.address(), "w", &options);
    let worker = TestProcess::spawn(command.env("NODE_REDIS_URL", absent).env("NODE_TOKEN", ""));
    master.wait_worker("w", "IDLE");
    let call = || wait_for("a result", || master.ask(&json!({"TASK": "CALL", "SERVICE": "p"})).get("RESULT").cloned());

    let first = call();
    let job = master.result(&master.submit("p", Value::Null));
    assert!(job["RESULT"].is_array() && job["RESULT"] != first, "{job}");
    assert_eq!(call(), first);

    let peer = peer_of(&master.address());
    assert_eq!(broadcast(&peer, "system.invalidate", json!({"PARAMS": {"service": "p"}})).0.len(), 3);
    let second = call();
    assert_ne!(second, first);
    let metrics = &broadcast(&peer, "system.metrics", json!({"ROLE": "worker"})).0[0]["RESULT"];
    assert!(metrics["CACHE_MEMORY_HITS"] == 1 && metrics["CACHE_MISSES"] == 2, "{metrics}");

    fs::File::open(directory.path().join("p.sh")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    wait_until("a result of the new process", || call()[0] != second[0]);

    let shell =
        master.result(&master.submit("shell", json!({"line": "echo ${NODE_TOKEN+token}${NODE_REDIS_URL+url}"})));
    assert_eq!((&first[2], &shell["RESULT"]["STDOUT"]), (&json!(""), &json!("\n")));
    assert!(!(worker.stderr.text() + &worker.stdout.text()).contains("sesame"));
}

#[test]
#[ignore = "needs redis-server: .ci/run other-programs"]
fn nodes_share_results_and_invalidations_through_redis() {
    let server = RedisServer::start();
    let [one, other] = [(); 2].map(|()| CachingExecutor::start(Some(&server)));
    for parts in 0..=3 {
        let (params, old) = one.share(&other);
        let filter = [("service", json!("count")), ("method", json!("a")), ("params", json!(params))];
        other.invalidate(&filter.into_iter().take(parts).collect());
        assert_ne!(other.count("a", params), old);
    }
    assert_eq!(other.services.cache_counts().redis_hits, 4);

    // The node running the call has not seen the invalidation yet.
    let old = one.during_a_call(|_| drop(other.invalidate(&Value::Null)));
    one.sync();
    assert_ne!(other.during_a_call(|_| {}), old);
}

#[test]
#[ignore = "needs redis-server: .ci/run other-programs"]
fn a_result_from_redis_keeps_its_expiry() {
    let server = RedisServer::start();
    let [one, other] = [(); 2].map(|()| CachingExecutor::start(Some(&server)));
    let (params, old, computed) = wait_for("a hit after half of the cache time", || {
        let params = unique();
        let old = one.count("brief", params);
        let computed = Instant::now();
        sleep(BRIEF / 2);
        (other.count("brief", params) == old).then_some((params, old, computed))
    });
    wait_until("the expiry", || computed.elapsed() > BRIEF);
    assert!(other.count("brief", params) != old && one.count("brief", params) != old);
}

#[test]
#[ignore = "needs redis-server: .ci/run other-programs"]
fn an_invalidation_while_redis_is_frozen_holds_even_if_the_node_restarts() {
    let server = RedisServer::start();
    let [mut node, other] = [(); 2].map(|()| CachingExecutor::start(Some(&server)));
    for restarts in [false, true] {
        let (params, old) = node.share(&other);
        server.process.signal(Signal::STOP);
        let errors = node.services.cache_counts().redis_errors;
        let started = Instant::now();
        wait_until("a timeout", || {
            node.count("b", unique()).is_u64() && node.services.cache_counts().redis_errors > errors
        });
        (0..100).for_each(|n| assert_eq!(node.count("c", n), node.count("c", n)));
        assert!(started.elapsed() < DEADLINE, "one timeout, not one for each call or command");
        assert_eq!(node.invalidate(&json!({"service": "count"}))["REDIS"], "pending");
        if restarts {
            node = CachingExecutor::start(Some(&server));
            wait_until("a failed attempt", || node.services.cache_counts().redis_errors > 0);
        }
        server.process.signal(Signal::CONT);
        // Do not use `sync` here: its own failed invalidations would also clear Redis.
        let keys: u64 = server.ask("DBSIZE");
        wait_until("new entries", || node.count("b", unique()).is_u64() && server.ask::<u64>("DBSIZE") > keys + 8);
        assert_ne!(node.count("a", params), old);
    }
}

#[test]
#[ignore = "needs redis-server: .ci/run other-programs"]
fn a_killed_redis_does_not_bring_back_the_results_in_its_snapshot() {
    let mut server = RedisServer::start();
    let [one, other] = [(); 2].map(|()| CachingExecutor::start(Some(&server)));
    let (params, old) = one.share(&other);
    server.ask::<()>("SAVE");
    one.invalidate(&Value::Null);
    server.process.kill();
    assert_eq!(one.count("b", 1), one.count("b", 1));

    let server = RedisServer::start_on(server.port, Arc::clone(&server.directory));
    assert!(server.ask::<u64>("DBSIZE") > 0);
    assert_ne!(CachingExecutor::start(Some(&server)).count("a", params), old);
    one.share(&other);
}

/// The Redis options for also serving TLS on `port`, with client certificates required.
fn tls_options(site: &SecuredDir, port: u16) -> String {
    let [authority, certificate, key] =
        ["ca.pem", "localhost.pem", "localhost.key"].map(|name| site.path("certs").join(name).display().to_string());
    format!("--tls-port {port} --tls-ca-cert-file {authority} --tls-cert-file {certificate} --tls-key-file {key}")
}

fn over_tls(site: &SecuredDir, port: u16) -> Redis {
    let [authority, certificate, key] =
        ["ca.pem", "client.pem", "client.key"].map(|name| site.path("certs").join(name));
    let redis = Redis::new(&format!("rediss://127.0.0.1:{port}"), Some("sesame".to_owned())).unwrap();
    redis.tls(Some(&authority), Some((&certificate, &key))).unwrap()
}

#[test]
#[ignore = "needs redis-server: .ci/run other-programs"]
fn redis_is_used_over_tls_only_if_its_certificate_is_trusted() {
    let site = SecuredDir::new();
    let port = free_port();
    let _server =
        RedisServer::start_with(free_port(), Arc::new(tempfile::tempdir().unwrap()), &tls_options(&site, port));
    let [one, other] = [(); 2].map(|()| CachingExecutor::with(Some(over_tls(&site, port))));
    one.share(&other);
    assert!(other.services.cache_counts().redis_hits > 0);

    site.ok("admin cert --output-dir other");
    fs::write(site.path("password"), "sesame").unwrap();
    let options = format!(
        "--redis-url rediss://127.0.0.1:{port} --redis-password-file password --redis-cert certs/client.pem \
         --redis-key certs/client.key --log-level debug --redis-ca"
    );
    wait_for_stderr(&site.node(&format!("{options} certs/ca.pem")).process, "connected to Redis");
    wait_for_stderr(&site.node(&format!("{options} other/ca.pem")).process, "invalid peer certificate");
    site.fails(&format!("{options} password"), 2, "password has no certificate");
    site.fails("--redis-url redis://127.0.0.1:1 --redis-ca certs/ca.pem", 2, "rediss://");
}

/// Starts a Redis Cluster with two primaries and a replica of the first. If `site` is given, its certificates are used
/// for TLS.
fn redis_cluster(site: Option<&SecuredDir>) -> ([RedisServer; 3], Redis) {
    let [bus_ports, tls_ports] = [(); 2].map(|()| [(); 3].map(|()| free_port()));
    let servers = [0, 1, 2].map(|nth| {
        let tls = site.map(|site| tls_options(site, tls_ports[nth]) + " --tls-cluster yes --tls-replication yes");
        let options = format!(
            "--cluster-enabled yes --cluster-port {} --masterauth sesame --repl-diskless-sync-delay 0 {}",
            bus_ports[nth],
            tls.unwrap_or_default()
        );
        RedisServer::start_with(free_port(), Arc::new(tempfile::tempdir().unwrap()), &options)
    });
    let first_port = if site.is_some() { tls_ports[0] } else { servers[0].port };
    servers[0].ask::<()>("CLUSTER ADDSLOTSRANGE 0 8191");
    servers[1].ask::<()>("CLUSTER ADDSLOTSRANGE 8192 16383");
    for server in &servers[1..] {
        server.ask::<()>(&format!("CLUSTER MEET 127.0.0.1 {first_port} {}", bus_ports[0]));
    }
    let replicate = format!("CLUSTER REPLICATE {}", servers[0].ask::<String>("CLUSTER MYID"));
    wait_until("the replica to know its primary", || servers[2].try_ask::<()>(&replicate).is_ok());
    for server in &servers {
        wait_until("the cluster", || {
            server.ask::<String>("CLUSTER INFO").contains("cluster_state:ok")
                && server.ask::<String>("CLUSTER NODES").contains("slave")
        });
    }
    let redis = site.map_or_else(|| Redis::new(&servers[0].url(), None).unwrap(), |site| over_tls(site, first_port));
    (servers, redis)
}

#[test]
#[ignore = "needs redis-server 7: .ci/run other-programs"]
fn a_redis_cluster_spreads_the_results_and_invalidates_all_of_them() {
    for site in [None, Some(SecuredDir::new())] {
        let (servers, redis) = redis_cluster(site.as_ref());
        let [one, other] = [(); 2].map(|()| CachingExecutor::with(Some(redis.clone())));
        let shared: Vec<_> = (0..40).map(|_| one.share(&other)).collect();
        assert!(servers[..2].iter().all(|server| server.ask::<u64>("DBSIZE") > 0));
        wait_until("the invalidation", || other.invalidate(&json!({"service": "count"}))["REDIS"] == "done");
        assert!(shared.iter().all(|(params, old)| other.count("a", *params) != *old));
    }
}

#[test]
#[ignore = "needs redis-server 7: .ci/run other-programs"]
fn the_cache_follows_a_failover_of_the_redis_server_in_its_url_and_drops_what_the_replica_has() {
    let (mut servers, redis) = redis_cluster(None);
    let [one, other] = [(); 2].map(|()| CachingExecutor::with(Some(redis.clone())));
    one.share(&other);
    let results: Vec<_> = (0..40).map(|params| one.count("b", params)).collect();
    one.sync();
    wait_until("the replica to have the results", || {
        servers[2].ask::<u64>("DBSIZE") == servers[0].ask::<u64>("DBSIZE")
    });
    servers[0].process.kill();
    assert_eq!(one.count("c", 1), one.count("c", 1));
    servers[2].ask::<()>("CLUSTER FAILOVER TAKEOVER");
    let keys: u64 = servers[2].ask("DBSIZE");
    wait_until("new entries at the replica", || one.share(&other).1.is_u64() && servers[2].ask::<u64>("DBSIZE") > keys);
    assert!((0..40).any(|params| other.count("b", params) != results[params as usize]));
}
