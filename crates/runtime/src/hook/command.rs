//! Runs the command of a hook with one event on its standard input. Nothing of an event reaches the command line or the
//! environment, and no process of the command survives it.

use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use mutirao_process::tree::{self, ProcessTree, TreeExit, TreeOptions};
use mutirao_wire::time::human_duration;
use mutirao_wire::{abridge, quote};
use serde_json::{Value, json};

/// How long a command may run before it is stopped.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(60);

/// The time between TERM and KILL.
const GRACE: Duration = Duration::from_secs(2);

/// The prefixes of the variables that configure the master. The command gets none of them, because some hold secrets.
const NODE_VARIABLES: [&str; 3] = ["NODE_", "P2P_", "MUTIRAO_SUPERVISED"];

/// How many bytes are kept from the end of the command's output.
const MAX_OUTPUT_BYTES: usize = 2000;

/// How many subjects an event lists, and how many of them its text describes. The rest are only counted.
const MAX_LISTED: usize = 100;
const MAX_DESCRIBED: usize = 3;

/// A command failed, took too long or could not be started. The text continues a sentence that begins with "the
/// command".
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct HookFailure(pub(super) String);

/// Runs `line` with a `TEST` event of the master with this name, and returns the end of its output.
pub fn run_test(line: &str, master: &str) -> Result<String, HookFailure> {
    let subject = json!({"NAME": master, "DETAIL": "this is a test of --on-event"});
    run(line, &encode("TEST", master, vec![subject]), TIME_LIMIT)
}

/// An event as one line of JSON. Each subject has a `DETAIL`.
pub(super) fn encode(kind: &str, master: &str, mut subjects: Vec<Value>) -> String {
    let count = subjects.len();
    subjects.truncate(MAX_LISTED);
    let details = subjects.iter().take(MAX_DESCRIBED).filter_map(|subject| subject["DETAIL"].as_str());
    let mut text = format!("mutirao on {master}: {}", Vec::from_iter(details).join("; "));
    if count > MAX_DESCRIBED {
        text += &format!("; and {} more", count - MAX_DESCRIBED);
    }
    // Without these characters the text needs no escapes, so `cut` can extract it, and a name cannot add markup to a chat.
    let text = quote(&text, 1000).replace(['"', '\\', '<', '>', '&'], "_");
    let time = mutirao_os::wall_clock().as_secs();
    let rest = json!({"EVENT": kind, "MASTER_NAME": master, "TIME": time, "COUNT": count, "SUBJECTS": subjects});
    format!("{{\"text\":\"{text}\",{}\n", &rest.to_string()[1..])
}

/// Like [`run_test`], for any event and time limit.
pub(super) fn run(line: &str, event: &str, time_limit: Duration) -> Result<String, HookFailure> {
    let mut output = Vec::new();
    let end = execute(line, event, time_limit, &mut output)
        .map_err(|error| HookFailure(format!("cannot be started: {error}")))?;
    let output = String::from_utf8_lossy(&output).into_owned();
    let failure = match end.status.and_then(|status| status.code()) {
        _ if end.stopped => format!("was stopped after {}", human_duration(time_limit)),
        Some(0) => return Ok(output),
        Some(code) => format!("failed with exit status {code}"),
        None => "was killed".to_owned(),
    };
    Err(HookFailure(match Vec::from_iter(output.split_whitespace()).join(" ") {
        printed if printed.is_empty() => failure,
        printed => format!("{failure}: {}", abridge(&printed, 400)),
    }))
}

fn execute(line: &str, event: &str, time_limit: Duration, output: &mut Vec<u8>) -> io::Result<TreeExit> {
    let (stdin, input) = tree::pipe()?;
    let (stdout, stdout_writer) = tree::pipe()?;
    let (stderr, stderr_writer) = tree::pipe()?;
    let streams = [Some(stdin.into()), Some(stdout_writer.into()), Some(stderr_writer.into())];
    let options = TreeOptions { is_detached: true, ..TreeOptions::with_grace(GRACE) };
    let (tree, waiter) = ProcessTree::spawn(&shell_command(line), streams, options)?;
    let mut stop_at = Some(Instant::now() + time_limit);
    waiter.communicate(Some((input, event.as_bytes())), [stdout, stderr], |printed| {
        output.extend(printed.map_or(&[][..], |(_, bytes)| bytes));
        output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
        if stop_at.take_if(|at| *at <= Instant::now()).is_some() {
            tree.stop(GRACE);
        }
        stop_at
    })
}

fn shell_command(line: &str) -> Command {
    let mut command = Command::new(if cfg!(windows) { "cmd" } else { "/bin/sh" });
    for (name, _) in std::env::vars_os() {
        if NODE_VARIABLES.iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes())) {
            command.env_remove(name);
        }
    }
    if cfg!(windows) {
        command.args(["/C", line]);
    } else {
        // `mail` may exit while its `sendmail` is still working, and a tree is stopped when its first process exits. The
        // command substitution therefore waits for every process that has inherited descriptor 3.
        command.args(["-c", r#"exit $(/bin/sh -c "$1" 3>&1 >&2; echo $?)"#, "sh", line]);
    }
    command
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_hostile_name_stays_text() {
        let name = "$(exit 9)\"\\\n<!channel>";
        let event = encode("TEST", "m", vec![json!({"NAME": name, "DETAIL": name}); 150]);
        let received: Value = serde_json::from_str(&event).unwrap();
        assert_eq!((&received["SUBJECTS"][99]["NAME"], &received["COUNT"]), (&json!(name), &json!(150)));
        let text = format!("mutirao on m: {}; and 147 more\n", ["$(exit 9)___!channel_"; 3].join("; "));
        assert_eq!(run("cut -d'\"' -f4", &event, TIME_LIMIT), Ok(text));
    }

    #[test]
    fn a_command_is_awaited_with_its_background_processes_but_not_for_ever() {
        assert_eq!(run("(sleep 0.1; echo sent) &", "", TIME_LIMIT).as_deref(), Ok("sent\n"));
        assert_eq!(run("echo no route; exit 7", "", TIME_LIMIT).unwrap_err().0, "failed with exit status 7: no route");
        let unread = "x".repeat(1 << 20);
        for line in ["sleep 600 & wait", "yes"] {
            assert!(run(line, &unread, Duration::from_millis(100)).unwrap_err().0.starts_with("was stopped after"));
        }
    }
}
