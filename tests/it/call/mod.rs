//! Services on a real executor: threads, processes, process trees, and the example programs.

#[cfg(unix)]
pub(crate) mod broadcast;
#[cfg(unix)]
mod cache;
mod calls;
mod executor_harness;
#[cfg(unix)]
mod programs;
#[cfg(unix)]
mod shell;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use executor_harness::*;
use mutirao_service::{Context, Executor, ExecutorConfig, Failure, Service, builtins};
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::{Json, MAX_OUTPUT_BYTES, ServiceName, ServiceOffer, Stream, Watch};
use serde_json::{Value, json};

use crate::support::{DEADLINE, wait_until};

#[test]
fn the_built_in_services_answer() {
    let harness = ExecutorHarness::builtin();
    assert_eq!(harness.offers(), ["primes", "query", "sleep", "sum_range", "system"]);
    for value in [json!(null), json!({"a": [1, "é"]}), json!("x")] {
        assert_eq!(harness.ok("system.echo", value.clone()), value);
    }
    let info = harness.ok("system.info", Value::Null);
    assert_eq!(info["PID"], std::process::id());
    assert!(info["CORES"].as_u64().unwrap() > 0 && info["MEMORY"].as_u64().unwrap() > 1 << 20, "{info}");
    assert!(!info["OS"].as_str().unwrap().is_empty() && !info["VERSION"].as_str().unwrap().is_empty());
    assert_eq!(harness.ok("system.health", Value::Null)["STATUS"], "ok");
    let query = harness.ok("query.run", json!({"USER": "11111111111"}));
    assert_eq!(query["USER"], "11111111111");
    let (whole, cents) = query["SALDO"].as_str().unwrap().split_once('.').unwrap();
    assert!(whole.parse::<u64>().is_ok() && cents.len() == 2, "{query}");
    assert_eq!(harness.ok("query.run", json!({"USER": "11111111111"})), query);
    assert_ne!(harness.ok("query.run", json!({"USER": "2"}))["SALDO"], query["SALDO"]);
    assert_eq!(harness.ok("sleep.run", json!({"ms": 1})), json!({"ms": 1}));
    assert_eq!(harness.ok("sleep.run", json!(0)), json!({"ms": 0}));
    assert_eq!(harness.ok("primes.count", json!({"n": 100_000})), json!({"n": 100_000, "primes": 9592}));
    let metrics = harness.ok("system.metrics", Value::Null);
    let runs = metrics["RUNS"].as_u64().unwrap();
    let ok = &metrics["RUNS_OK"];
    let running = &metrics["RUNNING"];
    assert_eq!((ok, running), (&json!(runs - 1), &json!(1)), "this one is running: {metrics}");
}

#[test]
fn invalid_calls_are_refused_with_a_reason() {
    let harness = ExecutorHarness::builtin();
    for (what, params, part, retries) in [
        ("nobody.run", json!(1), "no service nobody", true),
        ("sleep.fly", json!(1), "sleep has no method fly; its methods: run", false),
        ("sleep.run", json!({"ms": "1"}), "`ms` is \"1\"", false),
        ("query.run", json!({}), "`USER` is null", false),
        ("primes.count", json!({"n": 1.5}), "`n` is 1.5", false),
        ("shell.run", json!({"line": "true"}), "no service shell", true),
    ] {
        let (detail, _, retry) = failed(harness.call(what, params));
        assert!(detail.contains(part) && retry == retries, "{what}: {detail}, {retry}");
    }
    // This value is valid on the wire, but too deeply nested to parse.
    let deep = Json::new("[".repeat(1000) + &"]".repeat(1000)).unwrap();
    let name = |text| ServiceName::new(text).unwrap();
    let run = |service, method, params: &Json| {
        let run = RunId(harness.next.fetch_add(1, Ordering::SeqCst));
        let service = name(service);
        let method = name(method);
        let params = params.clone();
        harness.executor().run(Run {
            run,
            service,
            method,
            params,
            timeout: DEADLINE,
            attempt: None,
            output: Watch::No,
            files: None,
        });
        harness.wait_outcome(run)
    };
    assert!(failed(run("system", "info", &deep)).0.contains("cannot parse PARAMS: recursion limit"));
    // Values that are only passed through are not parsed.
    for text in ["265252859812191058636308480000000", "0.10000000000000000001", "1e999", "{\"b\" : 1.0, \"a\": -0}"] {
        let params = Json::new(text).unwrap();
        assert_eq!(run("system", "echo", &params), Outcome::Ok(params));
    }
    assert_eq!(run("system", "echo", &deep), Outcome::Ok(deep));
    let user = Json::new("{\"USER\":123456789012345678901}").unwrap();
    let Outcome::Ok(found) = run("query", "run", &user) else { panic!("no such user") };
    assert_eq!(found.member("USER"), user.member("USER"));
}

#[test]
fn settings_out_of_their_range_are_refused() {
    let refused = |config| match Executor::start(config, Arc::new(ExecutorReports::default())) {
        Err(error) => error.to_string(),
        Ok(_) => panic!("it was started"),
    };
    assert!(refused(ExecutorConfig { threads: 0, ..ExecutorConfig::default() }).contains("threads is 0; expected 1"));
    let rescan = Duration::ZERO;
    assert!(refused(ExecutorConfig { rescan, ..ExecutorConfig::default() }).contains("rescan is 0ns; expected 10 ms"));
    let directory = Some(PathBuf::from("/nowhere/at/all"));
    assert!(refused(ExecutorConfig { directory, ..ExecutorConfig::default() }).starts_with("/nowhere/at/all: "));
    let services = builtins().into_iter().chain(builtins()).collect();
    assert!(refused(ExecutorConfig { services, ..ExecutorConfig::default() }).contains("two services are named"));
}

/// A service that misbehaves in the way that the method name says.
struct MisbehavingService(Arc<AtomicBool>);

impl Service for MisbehavingService {
    fn offer(&self) -> ServiceOffer {
        let name = |name| ServiceName::new(name).unwrap();
        let methods = ["panic", "panic_text", "cheap_panic", "deaf", "big", "chat"].map(name).to_vec();
        ServiceOffer { name: name("odd"), methods, idempotent: Vec::new() }
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        match method {
            "panic" => panic!("a fixed text"),
            "deaf" => {
                // Ignore stop requests until the test is done.
                wait_until("the test to be done", || self.0.load(Ordering::SeqCst));
                Ok(Value::Null)
            }
            "big" => Ok("x".repeat(100_000).into()),
            "chat" => {
                assert_eq!(context.attempt().map(|attempt| attempt.attempt), Some(2));
                context.print(Stream::Out, &"é".repeat(MAX_OUTPUT_BYTES));
                context.print(Stream::Err, "");
                Err(Failure::refused("no").with(params.clone()))
            }
            _ => panic!("a text of {}", params),
        }
    }

    fn is_cheap(&self, method: &str) -> bool {
        method == "cheap_panic"
    }
}

fn misbehaving(threads: usize) -> (ExecutorHarness, Arc<AtomicBool>) {
    let is_done = Arc::new(AtomicBool::new(false));
    let services: Vec<Box<dyn Service>> = vec![Box::new(MisbehavingService(Arc::clone(&is_done)))];
    let services = services.into_iter().chain(builtins()).collect();
    (ExecutorHarness::with(ExecutorConfig { services, threads, ..ExecutorConfig::default() }), is_done)
}

#[test]
fn a_panic_only_fails_its_run() {
    let (harness, _) = misbehaving(1);
    for _ in 0..3 {
        let panicked = |text: &str| (format!("odd panicked: {text}"), None, true);
        assert_eq!(failed(harness.call("odd.panic", json!(1))), panicked("a fixed text"));
        assert_eq!(failed(harness.call("odd.panic_text", json!(7))), panicked("a text of 7"));
        assert_eq!(failed(harness.call("odd.cheap_panic", json!(8))), panicked("a text of 8"));
    }
    assert_eq!(harness.ok("sleep.run", json!(1)), json!({"ms": 1}), "the only thread still works");
}

#[test]
fn result_size_is_limited_and_output_is_chunked() {
    let (harness, _) = misbehaving(2);
    let (detail, _, retry) = failed(harness.call("odd.big", json!(1)));
    assert!(detail.contains("100002 bytes") && !retry, "{detail}");
    let run = harness.begin("odd.chat", json!({"a": 1}), DEADLINE);
    assert_eq!(failed(harness.wait_outcome(run)), ("no".to_owned(), Some(json!({"a": 1})), false));
    assert_eq!(harness.printed(run, Stream::Out), "é".repeat(MAX_OUTPUT_BYTES));
}

#[test]
fn a_run_ends_at_its_time_out_and_when_it_is_stopped() {
    let harness = ExecutorHarness::builtin();
    let started = Instant::now();
    let slow = harness.begin("sleep.run", json!(600_000), ms(150));
    let counting = harness.begin("primes.count", json!(10_000_000_000u64), ms(150));
    for run in [slow, counting] {
        assert_eq!(
            failed(harness.wait_outcome(run)),
            ("no result within 150 ms (--job-timeout); stopped".to_owned(), None, true)
        );
    }
    assert!(started.elapsed() >= ms(150));
    let run = harness.begin("sleep.run", json!(600_000), DEADLINE);
    harness.executor().stop(run);
    harness.executor().stop(run);
    assert_eq!(failed(harness.wait_outcome(run)), ("stopped before it had a result".to_owned(), None, true));
    harness.executor().stop(run);
    harness.executor().stop(RunId(u64::MAX));
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_run_that_ignores_stop_is_abandoned_and_does_not_block_others() {
    let (harness, is_done) = misbehaving(1);
    let deaf = harness.begin("odd.deaf", json!(1), DEADLINE);
    let next = harness.begin("sleep.run", json!(1), DEADLINE);
    let late = harness.begin("sleep.run", json!(1), ms(60));
    assert_eq!(
        failed(harness.wait_outcome(late)).0,
        "no result within 60 ms (--job-timeout); stopped",
        "no thread was free for it"
    );
    harness.executor().stop(deaf);
    assert_eq!(failed(harness.wait_outcome(deaf)).0, "stopped before it had a result");
    assert_eq!(harness.wait_outcome(next), Outcome::Ok(Json::new("{\"ms\":1}").unwrap()));
    is_done.store(true, Ordering::SeqCst);
}

#[test]
fn more_runs_than_threads_get_their_turn() {
    let harness = ExecutorHarness::with(ExecutorConfig { threads: 2, ..ExecutorConfig::default() });
    let runs: Vec<RunId> = (0..50).map(|_| harness.begin("sleep.run", json!(2), DEADLINE)).collect();
    for run in runs {
        assert!(matches!(harness.wait_outcome(run), Outcome::Ok(_)));
    }
}

#[test]
fn shutting_down_an_executor_ends_its_runs() {
    let mut harness = ExecutorHarness::builtin();
    let runs: Vec<RunId> = (0..100).map(|_| harness.begin("sleep.run", json!(600_000), 2 * DEADLINE)).collect();
    let started = Instant::now();
    harness.finish(2 * DEADLINE);
    assert!(started.elapsed() < DEADLINE, "sleep ends when it is asked to");
    for run in runs {
        assert_eq!(failed(harness.ended(run).unwrap()).0, "stopped before it had a result");
    }
}

#[cfg(unix)]
fn examples() -> ExecutorHarness {
    let directory = Some(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/services"));
    ExecutorHarness::with(ExecutorConfig { directory, ..ExecutorConfig::default() })
}

#[cfg(unix)]
#[test]
fn the_example_in_shell_works() {
    let harness = examples();
    let kernel = harness.ok("hostinfo.kernel", Value::Null);
    let name = Command::new("uname").arg("-s").output().unwrap();
    assert_eq!(kernel["name"].as_str(), std::str::from_utf8(&name.stdout).unwrap().lines().next());
    assert!(!harness.ok("hostinfo.uptime", Value::Null).as_str().unwrap().is_empty());
    let disk = harness.ok("hostinfo.disk", Value::Null);
    assert!(disk["total_kb"].as_u64().unwrap() >= disk["free_kb"].as_u64().unwrap(), "{disk}");
}

#[cfg(unix)]
#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn the_example_in_python_works() {
    let harness = examples();
    let text = json!({"text": "one two\ntwo é", "n": 2});
    assert_eq!(harness.ok("wordcount.count", text.clone()), json!({"lines": 2, "words": 4, "characters": 13}));
    assert_eq!(harness.ok("wordcount.top", text), json!([["two", 2], ["one", 1]]));
    let (detail, _, retry) = failed(harness.call("wordcount.count", json!({})));
    assert!(detail.contains("`text` is missing") && !retry, "{detail}");
}

#[cfg(unix)]
#[test]
#[ignore = "needs Node.js: .ci/run ignored"]
fn the_example_in_javascript_works() {
    let harness = examples();
    assert_eq!(harness.ok("slug.run", json!({"text": "Olá, Mutirão!"})), json!({"slug": "ola-mutirao"}));
    assert!(failed(harness.call("slug.run", json!(1))).0.contains("`text` is missing"));
}
