//! Tests what a neighbour's sandboxed command can do on a machine whose owner has an ordinary account. In the mode
//! `plain` the sandbox has no namespaces, and in `docker` no `pidfd_getfd` either.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::{NamedTempFile, TempDir};

use crate::support::farm::{TestMaster, worker, worker_command};
use crate::support::process::{NodeProcess, TestProcess, command, exits, fails, succeeds};
use crate::support::slots::{wait_why, why};
use crate::support::wait::{GUEST_DEADLINE, wait_within};

const PYTHON: &str = "/usr/bin/python3";
/// The owner's user id. Like an LDAP account, it is not in `/etc/passwd`.
const OWNER: u32 = 61020;
const MODES: [&str; 2] = ["plain", "namespaces"];

/// A lender with one worker, and a sandboxed neighbour without any.
struct SandboxFixture {
    worker: TestProcess,
    borrower: TestMaster,
    lender: TestMaster,
    home: TempDir,
    _shm: NamedTempFile,
}

impl SandboxFixture {
    fn start(mode: &str, landlock: &str, options: &str) -> SandboxFixture {
        let home = tempfile::tempdir().unwrap();
        let shm = NamedTempFile::new_in("/dev/shm").unwrap();
        let path = |name: &str| format!("{}/{name}", home.path().display());
        let admin = |line: &str| succeeds(command(line.split(' ')).current_dir(&home));
        admin("admin secret secret");
        for (file, role) in [("worker.token", "worker"), ("neighbour.token", "neighbour --confined")] {
            fs::write(path(file), admin(&format!("admin token --secret-file secret --role {role}"))).unwrap();
        }
        let lender = TestMaster::start(&["--name", "desk", "--secret-file", &path("secret")]);
        let neighbour = format!("{},token-file={}", lender.address(), path("neighbour.token"));
        let borrower = TestMaster::start(&["--neighbour", &neighbour]);
        for dir in ["shared", "tmp"] {
            fs::create_dir(path(dir)).unwrap();
        }
        fs::write(path("shared/test.py"), include_str!("../../fixtures/confinement.py")).unwrap();
        // Copy the binary, because the other account may not have access to the build directory.
        succeeds(Command::new("cp").args([env!("CARGO_BIN_EXE_mutirao"), &path("mutirao")]));
        let mut owner = Command::new(PYTHON);
        owner.args(["shared/test.py", "plant"]).arg(shm.path()).arg(mode).current_dir(&home).env_clear();
        owner.args(["./mutirao", "worker", "--master", &lender.address(), "--token-file", "worker.token"]);
        owner.args(format!("--allow-exec --slots 1 --has gpu=2 --share shared {options}").split_whitespace());
        owner.envs([("HOME", path("")), ("TMPDIR", path("tmp")), ("MUTIRAO_DEVICES", path("dev"))]);
        owner.envs([("MUTIRAO_LANDLOCK_ABI", landlock), ("TZ", "JST-9"), ("LC_ALL", "C")]);
        if rustix::process::geteuid().is_root() {
            for own in ["", "shared", "tmp", "worker.token"].map(path).iter().map(AsRef::as_ref).chain([shm.path()]) {
                chown(own, Some(OWNER), Some(OWNER)).unwrap();
            }
            owner.uid(OWNER).gid(OWNER);
        }
        owner.envs([crate::support::process::IGNORE_LOAD]);
        SandboxFixture { worker: TestProcess::spawn(&mut owner), borrower, lender, home, _shm: shm }
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.home.path().display())
    }

    fn submit(&self, to: &TestMaster, options: &str, line: &str) -> Command {
        let wait = format!("--wait={}", GUEST_DEADLINE.as_secs());
        let mut submit = command(["submit", "--to", &to.address(), &wait, "--neighbours", "shell.run"]);
        if !options.contains("--input") {
            submit.arg("--workdir=.");
        }
        submit.args(options.split_whitespace()).args(["--", "sh", "-c", line]).current_dir(&self.home);
        submit
    }

    /// Runs a command as the neighbour, and returns its output. A failure lists the owner's threads, to show where a
    /// guest hangs.
    fn guest(&self, options: &str, line: &str) -> String {
        let output = self.submit(&self.borrower, options, line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}\n{}", self.owner_threads());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn owner_threads(&self) -> String {
        let owner = fs::metadata(&self.home).unwrap().uid().to_string();
        let listing = Command::new("ps").args(["-L", "-u", &owner, "-o", "pid,ppid,stat,time,wchan:24,args"]).output();
        listing.map_or_else(|error| format!("ps: {error}"), |it| String::from_utf8_lossy(&it.stdout).into_owned())
    }

    /// Runs a command as the owner, and returns its output.
    fn own(&self, line: &str) -> String {
        succeeds(&mut self.submit(&self.lender, "--secret-file secret", line))
    }

    fn script(&self, part: &str) -> String {
        format!("exec {PYTHON} {} {part}", self.path("shared/test.py"))
    }

    fn probe(&self) -> String {
        self.script(&format!("probe {}", self.path("shared/planted")))
    }

    /// The probes that succeed inside the sandbox. The command exits with 0, but its job fails because it was denied
    /// the owner's files.
    fn reached(&self, to: &TestMaster, options: &str) -> Value {
        let (printed, error) = exits(1, &mut self.submit(to, options, &self.probe()));
        assert!(error.contains("was denied"), "{error}");
        parsed(&printed)["worked"].take()
    }
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[test]
#[ignore = "needs Landlock, python3, cc, make and ffmpeg: .ci/run other-programs"]
fn a_guest_can_work_and_reaches_nothing_of_the_owner_with_any_version_of_landlock() {
    let [plain, private] = MODES;
    for (mode, landlock) in [
        (plain, "1"),
        (plain, "2"),
        (plain, "4"),
        (plain, "newest"),
        (private, "1"),
        (private, "newest"),
        ("docker", "newest"),
    ] {
        let fixture = SandboxFixture::start(mode, landlock, "");
        assert_eq!(fixture.reached(&fixture.borrower, ""), json!([]), "{mode} {landlock}");
        assert_eq!(fixture.guest("", &fixture.script("work")), "works\n");
        // Run twice, to check that the second command sees nothing left by the first.
        for _ in 0..if mode == private { 2 } else { 0 } {
            assert_eq!(fixture.guest("", &fixture.script("private")), "works\n");
        }
        fixture.guest("--needs gpu", &fixture.script("start_cuda"));
        let open =
            "for it in nvidia0 nvidia1 nvidiactl; do (: <>$it) 2>&- && echo $it; done; head -c4 /proc/self/status";
        assert_eq!(
            fixture.guest("--needs gpu", &format!("cd {}; {open}", fixture.path("dev"))),
            "nvidia0\nnvidiactl\nName"
        );
        assert_eq!(fs::read_dir(fixture.path("tmp")).unwrap().count(), 0, "homes are deleted");
        // This shows that it was the sandbox, and nothing else, that refused the probes.
        assert_eq!(parsed(&fixture.own(&fixture.probe()))["refused"], json!([]));
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn an_owner_can_sandbox_all_commands_and_allow_the_network_but_only_guests_yield() {
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "1", "--confine --guest-network");
        assert_eq!(fixture.reached(&fixture.lender, "--secret-file secret"), json!(["tcp", "udp"]));
        assert!(fixture.guest("", "chrt -p $$").contains("SCHED_IDLE"));
        assert!(fixture.own("chrt -p $$").contains("SCHED_OTHER"));
        fixture.guest("", "while grep -qsv 'nice 19' /proc/self/autogroup; do sleep 0.1; done");
        let session = |id: u32| fs::read_to_string(format!("/proc/{id}/autogroup")).ok();
        assert_eq!(session(fixture.worker.id()), session(std::process::id()));
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_guest_is_stopped_above_each_limit() {
    for (mode, landlock) in [("plain", "1"), ("plain", "newest"), ("namespaces", "newest")] {
        let fixture = SandboxFixture::start(mode, landlock, "--guest-limit memory=30M,disk=1M,processes=8");
        for (line, why) in [
            ("python3 -c 'x = b\"x\" * (60 << 20); import signal; signal.pause()'", "of memory"),
            ("head -c 2M /dev/urandom >big", "of disk space"),
            ("exec >big; rm big; head -c 2M /dev/urandom", "of disk space"),
            ("head -c 2M /dev/urandom >/dev/shm/big", "of disk space"),
            if mode == "plain" {
                ("mkdir -m 300 hidden", "cannot be measured")
            } else {
                ("mkdir -m 300 /tmp/hidden; head -c 2M /dev/urandom >/tmp/hidden/big", "of disk space")
            },
            ("for n in $(seq 9); do sleep 1000 & done", "more than 8 processes"),
        ] {
            let params = json!({"line": format!("{line}; sleep 1000")});
            let job = fixture.borrower.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params}));
            let end = fixture.borrower.guest_result(job["JOB_ID"].as_str().unwrap()).to_string();
            assert!(end.contains(why) && end.contains("--guest-limit"), "{line}: {end}");
        }
        assert_eq!(fs::read_dir(fixture.path("tmp")).unwrap().count(), 0);
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_shared_program_may_locate_itself_but_a_hidden_listing_is_a_violation() {
    let tools = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o755)).tempdir().unwrap();
    let above = tools.path().display();
    let bin = format!("{above}/bin");
    succeeds(Command::new("install").args(["-D", "-t", &bin, "/bin/cat", "/bin/ls"]));
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "newest", &format!("--share {bin}"));
        assert_eq!(fixture.guest("", &format!("{bin}/cat {above} 2>&-; echo done")), "done\n");
        for program in [format!("{bin}/ls"), "/bin/cat".into()] {
            let (_, error) =
                exits(1, &mut fixture.submit(&fixture.borrower, "", &format!("{program} {above} 2>&-; true")));
            assert!(error.contains("was denied"), "{error}");
        }
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_guest_and_its_setup_have_the_time_zone_and_the_locale_of_their_master() {
    let mut fixture = SandboxFixture::start("namespaces", "newest", "");
    let port = fixture.borrower.node.port;
    fixture.borrower.node.process.kill();
    let neighbour = format!("{},token-file={}", fixture.lender.address(), fixture.path("neighbour.token"));
    let mut master = command(["--port", &port.to_string(), "--neighbour", &neighbour, "--data-dir"]);
    master.arg(fixture.borrower.directory()).env_clear().envs([("TZ", "BRT3"), ("LANG", "C.UTF-8")]);
    fixture.borrower.node = NodeProcess::listening(TestProcess::spawn(&mut master), port).unwrap();

    let line = "date -d @0 +%H; printf ação | wc -m";
    fs::write(fixture.path("line"), format!("exec >made; {line}")).unwrap();
    assert_eq!(fixture.guest("--inherit-env=false", line), "21\n4\n");
    assert_eq!(fixture.guest("--inherit-env=false --input line --setup sh<line", "cat made"), "21\n4\n");
    assert_eq!(fixture.guest("--inherit-env=false --env TZ=UTC --env LANG=C", line), "00\n6\n");
    let mut own = fixture.submit(&fixture.lender, "--secret-file secret --inherit-env=false", line);
    assert_eq!(succeeds(&mut own), "09\n6\n");
    // By default, the terminal's settings take the place of the master's.
    assert_eq!(
        succeeds(fixture.submit(&fixture.borrower, "", line).envs([("TZ", "EST5"), ("LC_ALL", "C")])),
        "19\n6\n"
    );
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_guest_gets_only_named_variables_and_the_settings_of_libraries() {
    let fixture = SandboxFixture::start("namespaces", "newest", "");
    let mut submit = fixture.submit(&fixture.borrower, "", "echo $SEED; env | grep -o 'marked.*'");
    submit.envs([("SEED", "7"), ("OTHER", "marked-1"), ("A_TOKEN", "marked-2"), ("MPLBACKEND", "marked-3")]);
    assert_eq!(succeeds(&mut submit), "7\nmarked-3\n");
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn files_come_back_but_not_those_behind_links() {
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "1", "");
        fs::write(fixture.path("output"), "abc").unwrap();
        let line = format!(
            "tr a-z A-Z <$INPUT >$OUTPUT; ln -s {} stolen; mkdir ~/.cache; touch ~/.cache/a",
            fixture.path("private/diary")
        );
        let (_, error) = exits(1, &mut fixture.submit(&fixture.borrower, "--input output --output-dir back", &line));
        assert!(error.contains("left behind: \"stolen\""), "{error}");
        let back =
            fs::read_dir(fixture.path("back")).unwrap().map(|file| fs::read_to_string(file.unwrap().path()).unwrap());
        assert_eq!(Vec::from_iter(back), ["ABC"]);
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn jobs_that_the_sandbox_would_break_run_at_home() {
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "newest", "");
        let home = &fixture.borrower;
        let _worker = worker(home, "own", &["--allow-exec", "--slots", "1"]);
        let gate = format!("until test -e {}; do sleep 0.02; done", fixture.path("gate"));
        succeeds(home.node.command("submit --local shell.run").args(["--", "sh", "-c", &gate]));
        home.wait_worker("own", "BUSY");
        let submit = |params: Value| {
            let job = home.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": params, "BATCH": "b"}));
            job["JOB_ID"].as_str().unwrap().to_owned()
        };
        fs::write(fixture.path(".settings"), "a\n").unwrap();
        let harmless = json!({"line": "cat /etc/shadow 2>&-; wc -l <data", "dir": fixture.path("shared")});
        let diary = fixture.path("private/diary");
        let jobs = [
            (json!({"line": format!("wc -l <{diary}")}), "it ran confined"),
            (json!({"line": format!("cat {diary} | wc -l")}), "was denied"),
            (json!({"line": format!("cat {diary} 2>&- | wc -l")}), "was denied"),
            (json!({"line": format!("if test -e {diary}; then cat {diary}; fi | wc -l")}), "was denied"),
            (json!({"line": format!("cd /tmp; (test -r ..{diary} && cat {diary}) | wc -l")}), "was denied"),
            (json!({"line": format!("echo {diary}* | grep -v '[*]' | wc -l")}), "was denied"),
            (json!({"line": format!("cat {} 2>&- | wc -l", fixture.path(".settings"))}), ".settings"),
            (json!({"line": "ls | grep diary | wc -l", "dir": fixture.path("private")}), "is not shared"),
        ];
        let jobs = jobs.map(|(params, reason)| {
            // After a success, a failure on a worker without a sandbox would count as the job's own fault.
            assert_eq!(home.guest_result(&submit(harmless.clone()))["RESULT"]["STDOUT"], "1\n");
            let job = submit(params);
            wait_within(GUEST_DEADLINE, reason, || {
                let answer = home.ask(&json!({"TASK": "RESULT", "JOB_ID": job}));
                assert_ne!(answer["STATUS"], "OK", "the guest's result was accepted: {answer}");
                why(home, &job).contains(reason).then_some(())
            });
            job
        });
        fs::write(fixture.path("gate"), "").unwrap();
        for job in jobs {
            assert_eq!(home.result(&job)["RESULT"]["STDOUT"], "1\n");
        }
    }
}

#[test]
#[ignore = "needs python3: .ci/run ignored"]
fn without_landlock_commands_are_lent_only_if_the_owner_says_so() {
    let fixture = SandboxFixture::start("plain", "0", "");
    let job = fixture.borrower.submit("shell", json!({"line": "true"}));
    wait_why(&fixture.borrower, &job, "has no worker that can confine commands");
    assert_eq!(SandboxFixture::start("plain", "0", "--lend-unconfined").guest("", "echo $PASSWORD"), "the owner's\n");
    assert_eq!(SandboxFixture::start("plain", "0", "--confine").worker.wait().0.code(), Some(2));
}

#[test]
fn the_state_of_a_worker_cannot_be_shared() {
    let home = tempfile::tempdir().unwrap();
    let line =
        format!("worker --master 127.0.0.1:1 --allow-exec --share {0} --data-dir {0}/state", home.path().display());
    fails(line.split(' '), 2, "sandboxed jobs could read credentials");
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_command_learns_whether_it_is_sandboxed_whatever_its_job_says() {
    let fixture = SandboxFixture::start("plain", "newest", "");
    let line = "echo $JOB_CONFINED";
    assert_eq!(fixture.guest("--env JOB_CONFINED=0", line), "1\n");
    assert_eq!(
        succeeds(&mut fixture.submit(&fixture.lender, "--secret-file secret --env JOB_CONFINED=1", line)),
        "0\n"
    );
}

const WARNING: &str = "mutirao: warning: the sandbox";

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn every_hidden_denial_is_named_when_the_job_cannot_be_rerun() {
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "newest", "");
        fixture.own("cp /bin/sh private/sh");
        let output_of = |options, line: &str| {
            let line =
                format!("P={}; S={}; ({line}) 2>/dev/null; true", fixture.path("private"), fixture.path("shared"));
            exits(0, &mut fixture.submit(&fixture.borrower, options, &line)).1
        };
        let connect = "python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", 5432))'";
        for (line, named) in [
            ("cat /proc/cmdline", "/proc/cmdline"),
            ("ls /etc", "/etc"),
            ("echo >$S/new", "shared/new"),
            ("echo >>$S/data", "shared/data"),
            ("mkdir $S/dir", "shared/dir"),
            ("rm -f $S/data", "shared/data"),
            ("chmod 600 $S/data", "shared/data"),
            ("ln -s x $S/link", "shared/link"),
            ("$P/sh -c :", "private/sh"),
            ("echo \"#!$P/sh\" >x; chmod +x x; ./x", "private/sh"),
            ("ipcmk -Q", "msgget"),
            ("nsenter --uts=/dev/null true", "setns"),
            ("python3 -c 'import os; os.setxattr(\".\", \"user.a\", b\"\")'", "setxattr"),
            (connect, "a connection"),
        ] {
            // The observer would send the job home for a file that its user has.
            let errors = output_of(if named == "private/sh" { "--plain" } else { "" }, line);
            assert!(errors.contains(WARNING) && errors.contains(named), "{mode}: {line}: {errors}");
        }
        let errors = output_of("", &format!("cat /proc/{}/fd/77", fixture.worker.id()));
        assert!(!errors.contains("diary"), "a message reveals the owner's open file: {errors}");
        let harmless = "cat /etc/shadow /etc/missing; mkdir -p $S a; fallocate -l 9 a/f; cp -a a b; ls -l b; rm -r a";
        assert!(!output_of("", harmless).contains(WARNING), "{mode}");
        // The second job reuses the completed setup.
        fs::write(fixture.path("line"), "cat /proc/cmdline 2>&- >made; true").unwrap();
        for _ in 0..2 {
            assert!(output_of("--input line --setup sh<line", "cat made").contains("/proc/cmdline"), "{mode}");
        }
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_guest_with_a_violation_is_not_rerun_with_one_attempt_or_with_a_network() {
    for (terms, options) in [("", "--attempts 1"), ("--guest-network", "")] {
        let fixture = SandboxFixture::start("namespaces", "newest", terms);
        let _worker = worker(&fixture.borrower, "own", &["--allow-exec", "--slots", "1"]);
        succeeds(fixture.borrower.node.command("submit --local shell.run").args(["--", "sleep", "1000"]));
        fixture.borrower.wait_worker("own", "BUSY");
        let (printed, errors) =
            exits(0, &mut fixture.submit(&fixture.borrower, options, "cat /proc/cmdline 2>&- | wc -l"));
        assert!(printed == "0\n" && errors.contains(WARNING), "{printed} {errors}");
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_file_operation_that_a_timer_interrupts_is_reported() {
    let script = |restarts: u8| {
        format!(
            "python3 -c '
import ctypes, itertools, os, signal
signal.signal(14, lambda *_: None); signal.siginterrupt(14, not {restarts}); signal.setitimer(0, 0.001, 0.001)
libc = ctypes.CDLL(None)
for _ in range(2000) if {restarts} else itertools.count():
    if libc.close(libc.open(b\".\", 0)): break
signal.pthread_sigmask(signal.SIG_BLOCK, [14]); os.listdir()'"
        )
    };
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "newest", "--confine");
        let submit = |restarts| fixture.submit(&fixture.lender, "--secret-file secret", &script(restarts));
        assert!(!exits(0, &mut submit(1)).1.contains(WARNING));
        let end = submit(0).output().unwrap();
        let errors = String::from_utf8_lossy(&end.stderr);
        // On older kernels an interrupted system call may go undetected, in which case there is only the warning.
        assert!(errors.contains("SIGALRM") && end.status.success() != errors.contains("SA_RESTART"), "{errors}");
    }
}

/// Gives the borrower a worker that stays busy until the file `gate` exists.
fn busy_home_worker(fixture: &SandboxFixture) -> TestProcess {
    let mut own = worker_command(&fixture.borrower.address(), "own", &["--allow-exec", "--slots", "1"]);
    let worker = TestProcess::spawn(&mut own);
    let gate = format!("until test -e {}; do sleep 0.02; done", fixture.path("gate"));
    succeeds(fixture.borrower.node.command("submit --local shell.run").args(["--", "sh", "-c", &gate]));
    fixture.borrower.wait_worker("own", "BUSY");
    worker
}

fn wait_for_reason(master: &TestMaster, job: &str, parts: &[&str]) {
    wait_within(GUEST_DEADLINE, &parts.join(", "), || {
        let reason = why(master, job);
        parts.iter().all(|part| reason.contains(part)).then_some(())
    });
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_denied_guest_goes_home_without_running_to_its_end() {
    let fixture = SandboxFixture::start("namespaces", "newest", "");
    let home = &fixture.borrower;
    let _worker = busy_home_worker(&fixture);
    // A connection to a port on which the command listens later is no reason.
    let waits = "python3 -c 'import socket, time; socket.socket().connect_ex((\"127.0.0.1\", 5432)); time.sleep(0.6); \
        socket.create_server((\"127.0.0.1\", 5432))'; echo $JOB_CONFINED";
    assert_eq!(fixture.guest("", waits), "1\n");
    let diary = fixture.path("private/diary");
    let jobs = [("/proc/cmdline", "sleep 1000"), (&diary, "sleep 1000"), (&diary, "exit 1")].map(|(path, rest)| {
        let line = format!("cat {path} >/dev/null 2>&-; if [ $JOB_CONFINED = 1 ]; then {rest}; fi; echo home");
        let batch = format!("b{}", line.len());
        let job = home.ask(&json!({"TASK": "SUBMIT", "SERVICE": "shell", "PARAMS": {"line": line}, "BATCH": batch}));
        let job = job["JOB_ID"].as_str().unwrap().to_owned();
        wait_for_reason(home, &job, &["attempt 1 has ended", "denied", path]);
        job
    });
    fs::write(fixture.path("gate"), "").unwrap();
    for job in jobs {
        assert_eq!(home.result(&job)["RESULT"]["STDOUT"], "home\n");
        assert!(why(home, &job).contains("denied"));
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_denial_is_named_whatever_becomes_of_a_guest_that_cannot_be_rerun() {
    let fixture = SandboxFixture::start("namespaces", "newest", "");
    let home = &fixture.borrower;
    let submit = |line: String| home.submit("shell", json!({ "line": line }));
    let read = format!("cat {} 2>&-", fixture.path("private/diary"));
    let job = submit(format!("{read}; exit 1"));
    wait_for_reason(home, &job, &["exit status 1", "was denied"]);

    let job = submit(format!("{read}; sleep 1000"));
    wait_for_reason(home, &job, &["runs on worker", "was denied"]);
    home.ask(&json!({"TASK": "CANCEL", "JOB_ID": job}));
    wait_for_reason(home, &job, &["cancelled", "was denied"]);
    assert!(home.result(&job)["RESULT"]["STDERR"].as_str().unwrap().contains("warning: the command was denied"));

    fixture.guest("", "cat /proc/cmdline 2>&-; true");
    let mut listing = command(["job", "ls", "--to", &fixture.lender.address(), "--secret-file", "secret"]);
    let listed = succeeds(listing.current_dir(&fixture.home));
    assert!(listed.lines().any(|row| row.contains("/proc/cmdline") && row.contains(" NOK ")), "{listed}");
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn a_guest_goes_home_only_for_settings_that_its_user_has() {
    for mode in MODES {
        let fixture = SandboxFixture::start(mode, "newest", "");
        for file in [".config/tool.conf", ".cache/tool", ".unread"] {
            let path = fixture.home.path().join("user").join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "a").unwrap();
        }
        let submit = |line: &str| {
            let mut submit = fixture.submit(&fixture.borrower, "", &format!("{line}; true"));
            submit.env("HOME", fixture.path("user"));
            submit
        };
        let (_, errors) =
            exits(0, &mut submit("cat ~/.cache/tool ~/.other 2>&-; mkdir -p ~/.config/new; python3 -c 0"));
        assert!(!errors.contains("warning") && !errors.contains("again"), "{mode}: {errors}");
        let waiting = TestProcess::spawn(&mut submit("test -f ~/.config/tool.conf"));
        crate::support::wait_until("the job to go home", || {
            waiting.stderr.text().contains("running again in this lab")
        });
    }
}

#[test]
#[ignore = "needs Landlock and python3: .ci/run ignored"]
fn private_namespaces_and_mounts_do_not_change_what_a_guest_computes() {
    let fixture = SandboxFixture::start("namespaces", "1", "--guest-limit disk=100M");
    // Its memory use makes the worker replace the watchdog, and thus the PID namespace.
    let print_pid = || fixture.guest("", "echo $$; exec python3 -c 'b\"x\" * (40 << 20)'");
    assert_ne!(print_pid(), print_pid());

    fs::write(fixture.path("line"), "").unwrap();
    let outcome = |line: &str| exits(0, &mut fixture.submit(&fixture.borrower, "--input line --batch kept", line));
    let moves = "echo a >/tmp/a; ln /tmp/a b; ln -L b /tmp/c; mkdir /tmp/d; \
        python3 -c 'import os; os.rename(\"/tmp/d\", \"d\"); os.replace(\"b\", os.environ[\"HOME\"] + \"/b\")'; \
        stat -c %h ~/b; rm ~/b; ls -d d; fallocate -l 1M f; du -k f | cut -c1-2; mv f /tmp; \
        for _ in 1 2 3; do fallocate -l 40M f; rm f; done";
    let (printed, errors) = outcome(moves);
    assert!(printed == "3\nd\n10\n" && !errors.contains(WARNING), "{printed} {errors}");
    let link_out = format!("ln -s {} /tmp/link; ln -L /tmp/link stolen; cat stolen; true", fixture.path("shared/data"));
    assert_eq!(outcome(&link_out).0, "");
    for (line, named) in [
        ("fallocate -l 101M f; rm f", "fallocate"),
        ("python3 -c 'import os; [os.openpty() for _ in range(65)]' 2>&-; true", "pseudo-terminal"),
    ] {
        let errors = outcome(line).1;
        assert!(errors.contains(WARNING) && errors.contains(named), "{line}: {errors}");
    }
}
