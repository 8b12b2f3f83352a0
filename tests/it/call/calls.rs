//! Tests services that call other services, written in Rust, shell and Python.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use mutirao::{Certificates, Client, Master, Secret, TokenRequest, TokenRole, Worker};
use mutirao_service::{Context, Failure};
use serde_json::{Value, json};

use crate::support::keys::TestSecret;
use crate::support::site::SecuredDir;
use crate::support::{DEADLINE, wait_until};

/// Calls the first method in a list with the rest of the list, and answers an empty list with "end".
fn relay(params: &Value, context: &Context) -> Result<Value, Failure> {
    match params.as_array().and_then(|route| route.split_first()) {
        Some((next, rest)) => context.call(next.as_str().unwrap(), json!(rest)),
        None => Ok(json!("end")),
    }
}

#[test]
fn rust_services_call_each_other_across_protected_farms_and_stop_with_their_job() {
    let site = SecuredDir::new();
    let secret = Secret::read(site.path("secret")).unwrap();
    let token = |role| secret.issue(&TokenRequest::new(role)).unwrap();
    let tls = |name: &str| {
        let [certificate, key] = ["pem", "key"].map(|ending| site.path(&format!("certs/{name}.{ending}")));
        Certificates::files().identity(certificate, key).authority(site.path("certs/ca.pem")).load().unwrap()
    };
    let master = || Master::new().port(0).ephemeral().secret(secret.clone()).tls(tls("localhost"));
    let near = master().method("m.relay", relay).start().unwrap();
    let far = master().peer(near.address()).start().unwrap();
    let worker = || Worker::new().ephemeral().slots(1).token(token(TokenRole::Worker)).tls(tls("worker"));
    let a = worker().master(near.address()).method("a.relay", relay);
    let _a = a.method("a.endless", |_, context| context.call("b.endless", Value::Null)).start().unwrap();
    let holding = Arc::new(AtomicUsize::new(0));
    let held = Arc::clone(&holding);
    let b = worker().master(far.address()).method("b.relay", relay).method("b.hold", move |_, context| {
        held.fetch_add(1, SeqCst);
        context.wait(100 * DEADLINE);
        held.fetch_sub(1, SeqCst);
        Ok(Value::Null)
    });
    let _b = b.method("b.endless", |_, context| context.call("a.endless", Value::Null)).start().unwrap();
    let mut client = Client::new(near.address()).unwrap().tls(tls("client")).token(token(TokenRole::Client));

    let route = json!(["a.relay", "b.relay", "m.relay", "b.relay", "a.relay"]);
    wait_until("a call through both farms", || client.call("a.relay", route.clone()).is_ok_and(|it| it == "end"));
    let job = client.submit("a.relay", route).unwrap();
    assert_eq!(client.wait(&job).unwrap(), "end");

    for (method, params, part) in [
        ("a.endless", Value::Null, "nested more than 32 deep"),
        ("a.relay", json!(["b.relay", "nobody.run"]), "offers this method; in a call of nobody.run"),
        ("a.relay", json!(["not a name"]), "expected SERVICE.METHOD"),
        ("a.relay", json!(["shell.run"]), "services may not call this method"),
        ("m.relay", json!(["system.invalidate"]), "services may not call this method"),
    ] {
        let error = client.call(method, params).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }

    let job = client.submit("a.relay", json!(["m.relay", "b.hold"])).unwrap();
    wait_until("the innermost call", || holding.load(SeqCst) == 1);
    client.cancel(&job).unwrap();
    wait_until("its end", || holding.load(SeqCst) == 0);
}

#[test]
fn a_worker_token_allows_no_calls_without_an_assignment() {
    let keys = TestSecret::new();
    let master = keys.master(&[]);
    let mut worker = master.client();
    worker.ask(&json!({"TASK": "HELLO", "TOKEN": keys.token(TokenRole::Worker, &[])}).to_string());
    assert_eq!(worker.ask(r#"{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":1,"SERVICES":["none"]}"#)["RESPONSE"], "OK");
    for origin in ["", r#","JOB_ID":"call-0","ATTEMPT":1"#] {
        let answer = worker.ask(&format!(r#"{{"TASK":"CALL","SERVICE":"system.echo","CALL_DEPTH":1{origin}}}"#));
        assert_eq!(answer["ERROR"], "FORBIDDEN", "{answer}");
    }
}

#[cfg(unix)]
mod programs {
    use std::fs;

    use super::*;
    use crate::support::farm::{TestMaster, worker};
    use crate::support::process::TestProcess;
    use crate::support::web::get;

    /// Starts a master and a single-slot worker that offers `program` as the service `own`.
    fn farm(interpreter: &str, file: &str, program: &str, methods: &[&str]) -> (TestMaster, TestProcess) {
        let master = TestMaster::start(&[]);
        let services = master.directory().join("services");
        fs::create_dir_all(services.join("own")).unwrap();
        fs::write(services.join("own").join(file), program).unwrap();
        let about = "name = 'own'\nversion = '1.2'\ndescription = 'Tries \"calls\"'";
        let manifest = format!("{about}\ncommand = ['{interpreter}', '{file}']\nmethods = {methods:?}\n");
        fs::write(services.join("own/own.toml"), manifest).unwrap();
        let worker = worker(&master, "w", &["--slots", "1", "--services", services.to_str().unwrap()]);
        wait_until("the service", || get(master.node.port, "/local/services/own").json()["version"] == "1.2");
        (master, worker)
    }

    fn call(master: &TestMaster, method: &str, params: Value) -> Value {
        master.ask(&json!({"TASK": "CALL", "SERVICE": "own", "METHOD": method, "PARAMS": params}))
    }

    /// A service whose method `outer` calls `inner` in the same process, and returns the answer line that it receives.
    const SHELL: &str = r#"
while read -r line; do
    id=${line#*'"ID":"'}
    id=${id%%'"'*}
    case $line in
        *'"CALL_ID"'*) printf '{"ID":"%s","RESULT":%s}\n' "$outer" "$line" ;;
        *'"outer"'*) outer=$id; echo '{"ID":"'"$id"'","CALL":"own.inner","CALL_ID":5}' ;;
        *'"inner"'*) echo '{"ID":"'"$id"'","RESULT":"inside"}' ;;
        *) echo '{"ID":"'"$id"'","ERROR":"no"}' ;;
    esac
done
"#;

    #[test]
    fn a_program_calls_itself_and_is_listed_and_counted() {
        let (master, _worker) = farm("sh", "main.sh", SHELL, &["outer", "inner", "fail"]);
        let expected = json!({"CALL_ID": 5, "RESULT": "inside"});
        assert_eq!(call(&master, "outer", Value::Null)["RESULT"], expected);
        assert_eq!(master.result(&master.submit("own.outer", Value::Null))["RESULT"], expected);
        assert_eq!(call(&master, "fail", Value::Null)["DETAIL"], "no");

        assert_eq!(get(master.node.port, "/local/services/own").json()["description"], "Tries \"calls\"");
        let listing = master.ask(&json!({"TASK": "CALL"}));
        let offers = listing["INSTANCES"][1]["SERVICES"].as_array().unwrap();
        let own = offers.iter().find(|offer| offer["NAME"] == "own").unwrap();
        assert!(own["VERSION"] == "1.2" && own.get("IDEMPOTENT").is_none(), "{own}");

        let page = get(master.node.port, "/metrics");
        for (metric, method, count) in [
            ("calls_total", "outer", 1),
            ("call_errors_total", "outer", 0),
            ("call_errors_total", "fail", 1),
            ("call_duration_seconds_count", "fail", 1),
        ] {
            let sample = format!("mutirao_{metric}{{service=\"own\",method=\"{method}\",where=\"worker\"}} {count}\n");
            assert!(page.text().contains(&sample), "{sample} in {}", page.text());
        }
    }

    const PYTHON: &str = r#"
import os, mutirao
from concurrent.futures import ThreadPoolExecutor
print('{"ID": "1", "RESULT": "printed at the start"}')

@mutirao.method
def factorial(n):
    print('{"RESULT": "printed"}', end="")
    return 1 if n == 0 else n * mutirao.call("own.factorial", {"n": n - 1})

@mutirao.method
def many(*numbers):
    request = mutirao.request()
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(lambda n: request.call("own.factorial", n), numbers))

@mutirao.method
def divide(a, b):
    os.system("echo '{\"RESULT\": 0}'; cat")
    return a / b

@mutirao.method
def impatient():
    try:
        mutirao.call("sleep.run", {"ms": 600000}, timeout=0.05)
    except mutirao.Error as error:
        return error.retry

mutirao.serve()
"#;

    #[test]
    #[ignore = "needs python3: .ci/run ignored"]
    fn a_python_service_needs_no_installed_module_and_may_print_raise_and_recurse() {
        let (master, _worker) = farm("python3", "main.py", PYTHON, &["factorial", "many", "divide", "impatient"]);
        assert_eq!(call(&master, "factorial", json!(10))["RESULT"], 3_628_800);
        assert_eq!(master.result(&master.submit("own.many", json!([3, 4, 5])))["RESULT"], json!([6, 24, 120]));
        assert_eq!(call(&master, "divide", json!({"a": 1, "b": 2}))["RESULT"], 0.5);
        assert_eq!(call(&master, "divide", json!([1, 0]))["DETAIL"], "ZeroDivisionError: division by zero");
        assert_eq!(call(&master, "impatient", Value::Null)["RESULT"], true);
        let endless = call(&master, "factorial", json!(-1));
        assert!(endless["DETAIL"].as_str().unwrap().contains("nested more than 32 deep"), "{endless}");
    }
}
