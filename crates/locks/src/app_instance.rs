//! Runs an instance of an app under a watchdog, so that it outlives neither its lease nor its worker.

use std::path::{MAIN_SEPARATOR, Path};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, thread};

use crossbeam_channel::bounded;
use mutirao_group::apps::GRACE;
use mutirao_process::tree::{self, KillSchedule, ProcessTree, TreeExit, TreeOptions};
use mutirao_runtime::instances::{ProcessEventFn, WatchedProcess};
use mutirao_state_machine::processes::{KillDeadlines, ProcessEvent, ProcessLaunch};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::Time;

use crate::holder::output::forward_lines;
use crate::holder::{os, program};

/// The hint that is appended to messages about a missing file.
const HINT: &str = "; --input sends files to the workers";

/// An argument with one of these extensions is assumed to be a script.
const SCRIPT_EXTENSIONS: [&str; 8] = [".py", ".js", ".mjs", ".sh", ".rb", ".pl", ".php", ".jar"];

struct InstanceTree(ProcessTree);

impl WatchedProcess for InstanceTree {
    fn extend(&mut self, limits: KillDeadlines) {
        self.0.extend(lease_of(limits));
    }

    fn stop(&mut self, kill_at: Time) {
        self.0.stop_by(kill_at);
    }

    fn wait(&self, time: Duration) {
        self.0.wait(time);
    }

    fn members(&self) -> Vec<i32> {
        self.0.members()
    }
}

fn lease_of(KillDeadlines { term_at, kill_at }: KillDeadlines) -> KillSchedule {
    KillSchedule { term_at, kill_at }
}

/// Starts an instance with this port, under a watchdog. `files` is the directory with its inputs. If it starts,
/// background threads report its output and its exit through `notify`.
pub fn launch(
    launch: &ProcessLaunch,
    port: u16,
    files: Option<&Path>,
    notify: ProcessEventFn,
) -> io::Result<Box<dyn WatchedProcess>> {
    let spec = &launch.spec;
    let first = spec.command.first().map_or("", String::as_str);
    let mut dir = files.map_or_else(|| env::current_dir().unwrap_or_default(), Path::to_owned);
    dir.extend(&spec.dir);
    let has_own_dir = spec.dir.is_some() || files.is_some();
    if has_own_dir {
        dir.read_dir().map_err(|error| io::Error::other(format!("--workdir {}: {error}{HINT}", dir.display())))?;
    }
    let is_path = |name: &str| name == "PATH" || cfg!(windows) && name.eq_ignore_ascii_case("PATH");
    let search_path = spec.env.pairs().find(|(name, _)| is_path(name)).map(|(_, search_path)| search_path.into());
    let search_path = search_path.or_else(|| env::var_os("PATH"));
    let program = program::check_in(first.as_ref(), &dir, search_path, HINT).map_err(|(_, why)| {
        // Hide the path of the worker's copy, because the user must fix the original input.
        match files {
            Some(files) if dir.join(first).exists() => {
                io::Error::other(why.replace(&format!("{}{MAIN_SEPARATOR}", files.display()), ""))
            }
            _ => io::Error::other(why),
        }
    })?;
    let mut command = Command::new(program);
    if has_own_dir {
        command.current_dir(&dir).env("PWD", &dir).envs(files.map(|files| ("MUTIRAO_FILES", files)));
    }
    let is_script =
        |word: &&String| SCRIPT_EXTENSIONS.iter().any(|it| word.ends_with(it)) && !word.contains([' ', '=', ':']);
    let script = spec.command.iter().skip(1).find(is_script).map(|word| dir.join(word)).filter(|path| !path.exists());
    let missing = script.map(|path| format!("; its worker has no file {}{HINT}", path.display())).unwrap_or_default();
    command.args(spec.command.iter().skip(1));
    // Disable Python's buffering of output to a pipe. A value set by the worker or the app takes precedence.
    command.env("PYTHONUNBUFFERED", env::var_os("PYTHONUNBUFFERED").unwrap_or("1".into()));
    command.envs(spec.env.pairs()).envs(launch.variables.iter().cloned()).env("PORT", port.to_string());
    launch.grant.iter().for_each(mutirao_service::gpus::record_holder);
    command.envs(launch.grant.iter().flat_map(|grant| mutirao_service::allotment_variables(Some(grant))));
    let (output, writer) = tree::pipe()?;
    let streams = [None, Some(writer.try_clone()?.into()), Some(writer.into())];
    let lease = (launch.limits != KillDeadlines::NONE).then(|| lease_of(launch.limits));
    let memory = spec.needs.memory();
    let tree_options = TreeOptions {
        lease,
        is_measured: memory.is_some(),
        is_detached: true,
        memory,
        ..TreeOptions::with_grace(spec.stop_within.unwrap_or(GRACE))
    };
    let output = os::Pipe::new(output)?;
    let (tree, mut waiter) = ProcessTree::spawn(&command, streams, tree_options)?;
    let print = Arc::clone(&notify);
    let (reading, read) = bounded::<()>(0);
    thread::Builder::new().name("instance-output".to_owned()).spawn(move || {
        forward_lines(output, |lines| print(ProcessEvent::Printed(lines)));
        drop(reading);
    })?;
    thread::Builder::new().name("instance".to_owned()).spawn(move || {
        waiter.wait_for_first();
        notify(ProcessEvent::Ending);
        let (cause, how) = match waiter.wait() {
            Ok(end) => explain(&end, &missing),
            Err(error) => (Cause::CannotStart, format!("it cannot be started: {error}")),
        };
        let _ = read.recv_timeout(Duration::from_secs(1));
        notify(ProcessEvent::Ended(cause, how));
    })?;
    Ok(Box::new(InstanceTree(tree)))
}

/// Describes how an instance ended. `missing` is a note about a script that its arguments name but that does not exist.
fn explain(end: &TreeExit, missing: &str) -> (Cause, String) {
    if let Some(used) = end.excess_memory {
        return (
            Cause::OutOfMemory,
            format!("killed at {} MiB of memory, which is more than its --memory", used >> 20),
        );
    }
    if cfg!(windows) && end.stopped {
        // On Windows, a killed process has exit code 0.
        return (Cause::Other, "killed".to_owned());
    }
    let Some(status) = end.status else {
        return (
            Cause::Other,
            "the mutirao helper that monitored the instance (its supervisor process) was killed".to_owned(),
        );
    };
    let exit = os::exit_of(status);
    match end.left_behind.first() {
        Some(process) if status.success() => {
            let rule = "an app must stay in the foreground";
            (Cause::Detached, format!("it went to the background, but {rule}; process {process} was stopped"))
        }
        _ if status.success() || end.stopped || missing.is_empty() => (Cause::Other, exit.to_string()),
        _ => (Cause::NoScript, format!("{exit}{missing}")),
    }
}
