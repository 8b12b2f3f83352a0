//! A test harness for the service executor, with helpers for writing service programs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mutirao_service::{Executor, ExecutorConfig, Report};
use mutirao_state_machine::{Outcome, Run, RunId};
use mutirao_wire::{Attempt, JobId, Json, MAX_OUTPUT_BYTES, ServiceName, ServiceOffer, Stream, Watch};
use serde_json::Value;

use crate::support::{DEADLINE, wait_for};

/// Records the outcomes, output and service offers that an executor reports.
#[derive(Default)]
pub(crate) struct ExecutorReports {
    finished: Mutex<BTreeMap<RunId, Vec<Outcome>>>,
    printed: Mutex<Vec<(RunId, Stream, Vec<u8>)>>,
    offers: Mutex<Vec<Vec<String>>>,
    /// Whether a run printed something after it had ended.
    is_late: AtomicBool,
}

impl Report for ExecutorReports {
    fn finished(&self, run: RunId, outcome: Outcome) {
        self.finished.lock().unwrap().entry(run).or_default().push(outcome);
    }

    fn printed(&self, run: RunId, stream: Stream, data: Vec<u8>, _at: Option<u64>) {
        assert!(!data.is_empty() && data.len() <= MAX_OUTPUT_BYTES);
        if self.finished.lock().unwrap().contains_key(&run) {
            self.is_late.store(true, Ordering::SeqCst);
        }
        self.printed.lock().unwrap().push((run, stream, data));
    }

    fn offers(&self, offers: Vec<ServiceOffer>) {
        assert!(offers.is_sorted());
        self.offers.lock().unwrap().push(offers.iter().map(|offer| offer.name.to_string()).collect());
    }
}

/// An executor under test, with its recorded reports and a directory for manifests.
pub(crate) struct ExecutorHarness {
    pub(crate) executor: Option<Executor>,
    pub(crate) reports: Arc<ExecutorReports>,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) next: AtomicU64,
}

impl ExecutorHarness {
    pub(crate) fn with(config: ExecutorConfig) -> ExecutorHarness {
        let reports = Arc::new(ExecutorReports::default());
        let executor = Executor::start(config, Arc::clone(&reports) as Arc<dyn Report>).unwrap();
        let dir = tempfile::tempdir().unwrap();
        ExecutorHarness { executor: Some(executor), reports, dir, next: AtomicU64::new(1) }
    }

    pub(crate) fn builtin() -> ExecutorHarness {
        ExecutorHarness::with(ExecutorConfig::default())
    }

    pub(crate) fn shell() -> ExecutorHarness {
        ExecutorHarness::with(ExecutorConfig { allow_exec: true, ..ExecutorConfig::default() })
    }

    /// Starts an executor with these files in its services directory. Files named `NAME.toml` are manifests.
    pub(crate) fn programs(files: &[(&str, &str)]) -> ExecutorHarness {
        let dir = tempfile::tempdir().unwrap();
        files.iter().for_each(|(file, text)| put(dir.path(), file, text));
        let rescan = Duration::from_millis(20);
        let directory = Some(dir.path().to_owned());
        let mut harness = ExecutorHarness::with(ExecutorConfig { directory, rescan, ..ExecutorConfig::default() });
        harness.dir = dir;
        harness
    }

    pub(crate) fn executor(&self) -> &Executor {
        self.executor.as_ref().unwrap()
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn put(&self, name: &str, text: &str) {
        put(self.dir.path(), name, text);
    }

    /// Waits until a program has written a whole line to this file, and returns it.
    pub(crate) fn line_of(&self, name: &str) -> String {
        wait_for(name, || {
            let text = fs::read_to_string(self.file(name)).unwrap_or_default();
            text.strip_suffix('\n').map(str::to_owned)
        })
    }

    pub(crate) fn lines(&self, name: &str) -> Vec<String> {
        fs::read_to_string(self.file(name)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(crate) fn begin(&self, what: &str, params: Value, timeout: Duration) -> RunId {
        self.begin_watched(what, params, timeout, Watch::Text)
    }

    pub(crate) fn begin_watched(&self, what: &str, params: Value, timeout: Duration, output: Watch) -> RunId {
        let (service, method) = what.split_once('.').unwrap();
        let run = RunId(self.next.fetch_add(1, Ordering::SeqCst));
        let name = |text| ServiceName::new(text).unwrap();
        let attempt = Attempt { job_id: JobId::new(format!("test-1-{}", run.0)).unwrap(), attempt: 2 };
        let service = name(service);
        let method = name(method);
        let params = Json::of(&params);
        self.executor().run(Run { run, service, method, params, timeout, attempt: Some(attempt), output, files: None });
        run
    }

    pub(crate) fn ended(&self, run: RunId) -> Option<Outcome> {
        self.reports.finished.lock().unwrap().get(&run).map(|outcomes| outcomes[0].clone())
    }

    pub(crate) fn wait_outcome(&self, run: RunId) -> Outcome {
        wait_for(&format!("the end of {run:?}"), || self.ended(run))
    }

    pub(crate) fn call(&self, what: &str, params: Value) -> Outcome {
        self.wait_outcome(self.begin(what, params, DEADLINE))
    }

    pub(crate) fn ok(&self, what: &str, params: Value) -> Value {
        match self.call(what, params) {
            Outcome::Ok(result) => result.value(),
            failed => panic!("{what}: {failed:?}"),
        }
    }

    pub(crate) fn printed(&self, run: RunId, stream: Stream) -> String {
        String::from_utf8(self.printed_bytes(run, stream)).unwrap()
    }

    pub(crate) fn printed_bytes(&self, run: RunId, stream: Stream) -> Vec<u8> {
        let printed = self.reports.printed.lock().unwrap();
        printed.iter().filter(|(of, on, _)| (*of, *on) == (run, stream)).flat_map(|(_, _, data)| data.clone()).collect()
    }

    /// The length of [`ExecutorHarness::printed_bytes`], without copying, so that it is cheap to poll.
    pub(crate) fn printed_len(&self, run: RunId, stream: Stream) -> usize {
        let printed = self.reports.printed.lock().unwrap();
        printed.iter().filter(|(of, on, _)| (*of, *on) == (run, stream)).map(|(_, _, data)| data.len()).sum()
    }

    pub(crate) fn offers(&self) -> Vec<String> {
        self.reports.offers.lock().unwrap().last().unwrap().clone()
    }

    pub(crate) fn finish(&mut self, grace: Duration) {
        self.executor.take().unwrap().finish(grace);
    }
}

impl Drop for ExecutorHarness {
    fn drop(&mut self) {
        drop(self.executor.take());
        if std::thread::panicking() {
            return;
        }
        let finished = self.reports.finished.lock().unwrap();
        for run in (1..self.next.load(Ordering::SeqCst)).map(RunId) {
            let ends = finished.get(&run).map_or(0, Vec::len);
            assert_eq!(ends, 1, "{run:?} has {ends} ends: {finished:?}");
        }
        assert!(!self.reports.is_late.load(Ordering::SeqCst), "something was printed after the end of its run");
    }
}

pub(crate) fn put(dir: &Path, name: &str, text: &str) {
    // Replace the file atomically, so that a rescan never sees half of it.
    let half = dir.join(format!(".{name}.new"));
    fs::write(&half, text).unwrap();
    fs::rename(half, dir.join(name)).unwrap();
}

pub(crate) fn failed(outcome: Outcome) -> (String, Option<Value>, bool) {
    match outcome {
        Outcome::Failed { detail, result, retry, .. } => (detail, result.map(|result| result.value()), retry),
        Outcome::Ok(result) => panic!("expected a failure, got {result}"),
    }
}

pub(crate) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Builds a service manifest for the program `run.sh`.
pub(crate) fn manifest(name: &str, more: &str) -> String {
    format!("name = \"{name}\"\ncommand = [\"sh\", \"run.sh\"]\nmethods = [\"run\", \"ping\"]\n{more}\n")
}

/// A shell program that reads requests. `body` can use `$id`, `$line` and the function `answer JSON`.
pub(crate) fn program(body: &str) -> String {
    format!(
        "echo $$ >> pids\nanswer() {{ printf '{{\"ID\":\"%s\",\"RESULT\":%s}}\\n' \"$id\" \"$1\"; }}\n\
         while IFS= read -r line; do\nid=${{line#*:\\\"}}; id=${{id%%\\\"*}}\n{body}\ndone\necho closed >> ends\n"
    )
}

/// Whether a process with this id exists and is not a zombie.
#[cfg(target_os = "linux")]
pub(crate) fn is_alive(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, fields)| !fields.trim_start().starts_with(['Z', 'X']))
}
