//! Tests that real workers report what a command uses, and that being observed changes nothing for the command.

use mutirao_wire::observation::{OBSERVED_FIELD, Observation, Version};
use serde_json::Value;

use crate::batch::{CliFixture, assert_contains};
use crate::each_merge::MergeProject;
use crate::support::farm::worker_command;
use crate::support::process::TestProcess;

const SCRIPT: &str = "import os, helper, json
print(open('a').read(), os.listdir('d'), os.path.exists('none'))
print(1, file=open('log', 'a'))
os.replace('b', 'moved')
";

fn write(project: &MergeProject, name: &str, text: &str) {
    std::fs::write(project.fixture.directory.path().join("project").join(name), text).unwrap();
}

fn assert_reports_each_use(options: &[&str]) {
    let fixture = CliFixture::new(&[]);
    let mut worker = worker_command(&fixture.master.address(), "w", &[&["--allow-exec"], options].concat());
    let project = MergeProject::with_worker(TestProcess::spawn(&mut worker), fixture);
    write(&project, "main.py", SCRIPT);
    write(&project, "helper.py", "");
    let printed = project.sh(0, "$0 submit --json --project -- /usr/bin/python3 main.py 2>&- | tail -1");
    let answer: Value = serde_json::from_str(&printed).unwrap();
    let Observation { inside, is_incomplete, .. } =
        serde_json::from_value(answer["RESULT"][OBSERVED_FIELD].clone()).unwrap();
    assert!(!is_incomplete);
    assert_eq!(Vec::from_iter(inside.keys()), ["", "a", "b", "d", "helper.py", "log", "main.py", "moved", "none"]);
    assert!(inside[""].modules.is_some() && inside[""].names.is_none(), "{printed}");
    assert!(inside["a"].read && matches!(inside["a"].before, Version::Content(..)), "{printed}");
    assert!(inside["b"].read && inside["b"].after == Some(Version::Missing), "{printed}");
    assert!(inside["d"].names.is_some() && inside["none"].is_missed(), "{printed}");
    assert!(inside["log"].appended && !inside["log"].is_input(), "{printed}");
}

#[test]
#[ignore = "needs Python: .ci/run ignored"]
fn a_worker_reports_each_use() {
    assert_reports_each_use(&[]);
}

#[test]
#[ignore = "needs Python and the sandbox: .ci/run ignored"]
fn a_sandbox_reports_each_use() {
    assert_reports_each_use(&["--confine"]);
}

const SIGNALS: &str = "import os, signal, threading, time
got = []
signal.signal(signal.SIGRTMIN + 3, lambda *_: got.append('real-time'))
os.kill(os.getpid(), signal.SIGRTMIN + 3)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
found = []
threads = [threading.Thread(target=lambda: found.extend(os.path.exists('a') for _ in range(500))) for _ in range(4)]
[thread.start() for thread in threads]
os.setuid(os.getuid())
[thread.join() for thread in threads]
signal.setitimer(signal.ITIMER_REAL, 0)
child = os.fork()
if child == 0:
    os.kill(os.getpid(), signal.SIGSTOP)
    os._exit(7)
got.append(os.WSTOPSIG(os.waitpid(child, os.WUNTRACED)[1]))
os.kill(child, signal.SIGCONT)
print(got, sum(found), os.WEXITSTATUS(os.waitpid(child, 0)[1]))
";

#[test]
#[ignore = "needs Python: .ci/run ignored"]
fn signals_threads_and_job_control_work_as_in_a_terminal() {
    let project = MergeProject::new();
    write(&project, "main.py", SIGNALS);
    let expected = project.sh(0, "python3 main.py");
    assert_eq!(expected, "['real-time', 19] 2000 7");
    assert_eq!(project.sh(0, "$0 submit --project -- python3 main.py 2>&-"), expected);
}

#[test]
#[ignore = "needs Python: .ci/run ignored"]
fn a_debugger_fails_and_is_told_of_plain() {
    let project = MergeProject::new();
    write(&project, "main.py", "import ctypes\nprint(ctypes.CDLL(None).ptrace(0, 0, 0, 0))\n");
    assert_contains(&project.sh(1, "$0 submit --project -- python3 main.py"), "add --plain");
    assert_eq!(project.sh(0, "$0 submit --plain --project -- python3 main.py 2>&-"), "0");
}

#[test]
fn a_large_report_is_no_output() {
    let project = MergeProject::new();
    project.sh(0, "mkdir many; cd many; seq 500 | xargs touch");
    project.sh(0, "$M 'cat many/*; echo {} > out' ::: 1 && $0 each --input . --output-dir ../o 'cat many/* {}' ::: a");
    assert_eq!(project.sh(0, "ls -A; find ../o -name '*observed*'"), ".git a b d many out");
}
