//! Times everyday command-line tasks with the node and with comparable tools.
//!
//! Each round is a script for bash in an empty directory: it prepares, times one command line, and checks its effect.
//! All tools get the same commands and run four at a time. The node and Redis sync each write; the others keep their
//! defaults. A tool that is not on the PATH is skipped.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::BenchError;
use super::options::BenchOptions;
use super::ports::free_port;
use super::report::{Targets, format_duration, median};

/// The prelude of every script. `$JOB` fails until the file `go` exists; `$SLOW` runs until then.
const PRELUDE: &str = r#"
set -e
exec 3>&1 >log
trap 'code=$?; touch go; kill $(jobs -p) 2>/dev/null || true; wait; exit $code' EXIT
export HOME=$PWD XDG_STATE_HOME=$PWD XDG_CONFIG_HOME=$PWD XDG_DATA_HOME=$PWD XDG_RUNTIME_DIR=$PWD
export NODE_TO=127.0.0.1:$PORT RQ_REDIS_URL=redis://127.0.0.1:$PORT PARALLEL_SHELL=/bin/bash
mkdir done
JOB='echo output-{} && test -e go && touch done/{}'
SLOW='touch started; until test -e go; do sleep 0.01; done; touch finished'
await() { until "$@" >/dev/null 2>&1; do sleep 0.005; done; }
all_done() { set -- done/*; test $# = $N; }
all_shown() { test "$(grep -rho 'output-[0-9]\+' "$@" | sort -u | wc -l)" = $N; }
master() { "$NODE" --port $PORT --cpu-threshold 0 --log-level error & await "$NODE" job ls --local; }
farm() { master; "$NODE" worker --master $NODE_TO --name w --port 0 --slots 4 --allow-exec --log-level error &
    worker=$!; "$NODE" submit --wait shell.run -- true; }
node_failed() { farm; seq $N | "$NODE" each --batch b "$JOB" || true; }
pueue_failed() { pueued & await pueue parallel 4
    for n in $(seq $N); do pueue add -- "${JOB//'{}'/$n}"; done; pueue wait || true; }
redis() { redis-server --bind 127.0.0.1 --port $PORT --appendonly yes --appendfsync always & await redis-cli -p $PORT ping; }
rq_add() { rq enqueue subprocess.check_call "$1" shell:=true; }
rq_ended() { test "$(redis-cli -p $PORT zcard rq:failed:default)" = $N; }
rq_failed() { redis; for n in 1 2 3 4; do rq worker 2>&1 & done
    for n in $(seq $N); do rq_add "${JOB//'{}'/$n}"; done; await rq_ended; }
next_minute() { due=$(( (EPOCHSECONDS + 63) / 60 * 60 )); mkfifo ran; }
"#;

/// An everyday task, and how to do it with each tool.
struct EverydayTask {
    name: &'static str,
    /// A shell command that succeeds if the task was done.
    check: &'static str,
    /// The tool, the preparation, and the timed commands. The node is first.
    variants: &'static [(&'static str, &'static str, &'static str)],
}

/// This task waits for the start of the next minute, so it runs only once.
const SCHEDULED_TASK: &str = "start after the due time";

const TASKS: [EverydayTask; 7] = [
    EverydayTask {
        name: "retry what failed",
        check: "all_done",
        variants: &[
            ("node", "node_failed; touch go", r#""$NODE" batch retry b --failed --wait"#),
            (
                "parallel",
                r#"seq $N | parallel -j4 --joblog jobs "$JOB" || touch go"#,
                "parallel -j4 --joblog jobs --retry-failed",
            ),
            ("pueue", "pueue_failed; touch go", "pueue restart --all-failed --in-place; await all_done"),
            ("rq", "rq_failed; touch go", "rq requeue --queue default --all; await all_done"),
        ],
    },
    EverydayTask {
        name: "list the jobs",
        check: "all_shown out",
        variants: &[
            ("node", "node_failed", r#""$NODE" job ls --local >out"#),
            ("pueue", "pueue_failed", "pueue status >out"),
        ],
    },
    EverydayTask {
        name: "show the outputs",
        check: "grep ^output- out | all_shown -",
        variants: &[
            ("node", "node_failed", r#""$NODE" batch results b >out || true"#),
            ("pueue", "pueue_failed", "pueue log >out"),
        ],
    },
    EverydayTask {
        name: "run and collect results",
        check: "all_done; all_shown --include stdout out",
        variants: &[
            ("node", "farm; touch go", r#"seq $N | "$NODE" each --output-dir out "$JOB""#),
            ("parallel", "touch go", r#"seq $N | parallel -j4 --results out "$JOB""#),
        ],
    },
    EverydayTask {
        name: "finish a job on TERM",
        check: "test -e finished",
        variants: &[
            (
                "node",
                r#"farm; "$NODE" submit shell.run -- sh -c "$SLOW"; await test -e started"#,
                "kill $worker; touch go; wait $worker",
            ),
            (
                "rq",
                r#"redis; rq worker & worker=$!; rq_add "$SLOW"; await test -e started"#,
                "kill $worker; touch go; wait $worker",
            ),
        ],
    },
    EverydayTask {
        name: "give up a lock after 0.2 s",
        check: "test -e refused",
        variants: &[
            (
                "node",
                r#"master; "$NODE" lock run lock -- sh -c "$SLOW" & await test -e started"#,
                r#""$NODE" lock run lock --within 0.2 -- true || { test $? -gt 2; >refused; }"#,
            ),
            ("flock", r#"flock lock sh -c "$SLOW" & await test -e started"#, "flock -w 0.2 lock true || >refused"),
        ],
    },
    EverydayTask {
        name: SCHEDULED_TASK,
        check: "test $EPOCHSECONDS -ge $due",
        variants: &[
            (
                "node",
                r#"master; next_minute; "$NODE" schedule run t --at $(date -ud @$due +%R) --zone UTC -- sh -c 'echo >ran' &"#,
                "began=$due; read <ran",
            ),
            (
                "crond",
                r#"next_minute; mkdir tabs; echo "$(date -d @$due +%-M) * * * * echo >$PWD/ran" >tabs/root
                busybox crond -f -L crond.log -c $PWD/tabs &"#,
                "began=$due; read <ran",
            ),
        ],
    },
];

/// Times the tasks, prints the medians, and returns them in seconds.
pub(crate) fn run(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let jobs = if options.smoke { 4 } else { 40 };
    let mut all = json!({});
    for task in &TASKS {
        let name = format!("everyday: {}", task.name);
        if !options.selects(&name) || options.smoke && task.name == SCHEDULED_TASK {
            continue;
        }
        let compares = !options.smoke && !options.no_yardsticks;
        let variants: Vec<_> =
            task.variants.iter().filter(|variant| variant.0 == "node" || compares && is_usable(variant.0)).collect();
        let mut times = vec![Vec::new(); variants.len()];
        for _ in 0..if options.smoke || task.name == SCHEDULED_TASK { 1 } else { 3 } {
            for ((tool, prepare, timed), times) in variants.iter().zip(&mut times) {
                let time = time_script(node, jobs, prepare, timed, task.check);
                times.push(time.map_err(|why| format!("{name}, with {tool}: {why}"))?);
            }
        }
        println!("{name}");
        let times: Vec<f64> = times.into_iter().map(|times| median(times.into_iter())).collect();
        for ((tool, ..), &time) in variants.iter().zip(&times) {
            println!("  {tool:<10}{:>10}", format_duration(Duration::from_secs_f64(time)));
            all[task.name][tool] = time.into();
            if *tool != "node" {
                targets.record(
                    format!("{name}: as fast as {tool}"),
                    times[0] <= time,
                    format!("{:.2}", time / times[0]),
                );
            }
        }
        println!();
    }
    Ok(all)
}

/// Whether a tool can run on this machine. Prints a note if it cannot.
fn is_usable(tool: &str) -> bool {
    let (probe, needs) = match tool {
        "rq" => ("rq --version && redis-server --version".to_owned(), "rq and redis-server"),
        "crond" => ("test $(id -u) = 0 && busybox --list | grep -x crond".to_owned(), "busybox and root"),
        _ => (format!("{tool} --version"), tool),
    };
    let usable = Command::new("sh").args(["-c", &probe]).output().is_ok_and(|output| output.status.success());
    if !usable {
        println!("no comparison with {tool}: it needs {needs}");
    }
    usable
}

/// Runs `prepare`, `timed` and `check`, and returns the duration of `timed` in seconds.
pub(super) fn time_script(
    node: &Path,
    jobs: usize,
    prepare: &str,
    timed: &str,
    check: &str,
) -> Result<f64, BenchError> {
    run_script(
        node,
        jobs,
        &format!("{prepare}\nbegan=$EPOCHREALTIME\n{timed}\necho $began $EPOCHREALTIME >&3\n{check}"),
    )
}

/// Runs a script after the prelude. It prints two numbers to descriptor 3, and their difference is returned.
pub(super) fn run_script(node: &Path, jobs: usize, script: &str) -> Result<f64, BenchError> {
    let script = format!("{PRELUDE}{script}");
    let directory = tempfile::tempdir()?;
    let mut bash = Command::new("timeout");
    bash.args(["-k", "5", "120", "bash", "-c", &script]).current_dir(directory.path()).stdin(Stdio::null());
    // The user's environment variables could point a tool at its real daemon.
    bash.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("NODE", node.canonicalize()?);
    let output = bash.env("PORT", free_port().to_string()).env("N", jobs.to_string()).output()?;
    match str::from_utf8(&output.stdout)?.trim().split_once(' ') {
        Some((began, ended)) if output.status.success() => Ok(ended.parse::<f64>()? - began.parse::<f64>()?),
        _ => Err(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)).into()),
    }
}
